//! Checks the PCI path between RDMA cards, memory and GPUs: the IOMMU, Access Control Services
//! (ACS), and GPU peer memory drivers.

use super::devices::RdmaPort;
use super::finding::Finding;
use super::root::HostRoot;
use std::fs;

const TOPIC: &str = "pci";
/// Constants from the kernel's include/uapi/linux/pci_regs.h. `ACS_REDIRECT_BITS` is a mask for the
/// ACS control register. If any of those bits is set, the bridge sends peer-to-peer traffic through
/// the root complex.
const EXTENDED_CAPABILITIES_OFFSET: usize = 0x100;
const ACS_CAPABILITY_ID: u32 = 0x0d;
const ACS_CONTROL_OFFSET: usize = 6;
const ACS_REDIRECT_BITS: u16 = 0x04 | 0x08 | 0x20;
/// Maximum number of capabilities that fit in the PCI configuration space. The limit ends the
/// traversal if the capability list has a cycle.
const CAPABILITIES_MAX: usize = 960;

/// Runs all PCI checks.
pub fn check_pci(host_root: &HostRoot, ports: &[RdmaPort]) -> Vec<Finding> {
    let mut one_port_per_card: Vec<&RdmaPort> =
        ports.iter().filter(|port| !port.is_software).collect();
    one_port_per_card.dedup_by_key(|port| &port.device);
    let mut findings: Vec<Finding> = one_port_per_card
        .iter()
        .filter_map(|port| check_iommu(host_root, port))
        .collect();
    if has_nvidia_gpu(host_root) && !one_port_per_card.is_empty() {
        findings.push(check_gpudirect_support(host_root));
        findings.push(check_acs(host_root));
    }
    findings
}

/// Checks whether the IOMMU translates the DMA addresses of the port's card. An IOMMU group of type
/// `identity` is in passthrough mode (Documentation/ABI/testing/sysfs-kernel-iommu_groups).
fn check_iommu(host_root: &HostRoot, port: &RdmaPort) -> Option<Finding> {
    let device_name = &port.device;
    let Some(group_type) = host_root.read_text(port.device_sysfs_path("iommu_group/type")) else {
        return Some(Finding::ok(
            TOPIC,
            format!("{device_name} accesses memory without an IOMMU"),
        ));
    };
    if group_type == "identity" {
        return Some(Finding::ok(
            TOPIC,
            format!("the IOMMU is in passthrough mode for {device_name}"),
        ));
    }
    let text = format!(
        "the IOMMU translates every address for {device_name} ({group_type}), which reduces throughput: boot \
         with `iommu=pt` to enable passthrough for the host's own devices"
    );
    let fix_command =
        "sed -i 's/^GRUB_CMDLINE_LINUX=\"/&iommu=pt /' /etc/default/grub && update-grub";
    Some(Finding::warning(TOPIC, text).with_fix(fix_command))
}

fn read_device_attribute(host_root: &HostRoot, pci_address: &str, name: &str) -> String {
    host_root
        .read_text(format!("sys/bus/pci/devices/{pci_address}/{name}"))
        .unwrap_or_default()
}

/// Returns whether the host has an NVIDIA display or 3D controller.
fn has_nvidia_gpu(host_root: &HostRoot) -> bool {
    let is_gpu = |pci_address: &String| {
        read_device_attribute(host_root, pci_address, "vendor") == "0x10de"
            && read_device_attribute(host_root, pci_address, "class").starts_with("0x03")
    };
    host_root.list_dir("sys/bus/pci/devices").iter().any(is_gpu)
}

/// Checks that RDMA cards can access GPU memory (GPUDirect RDMA). That needs either a peer memory
/// module or DMA-BUF. NVIDIA's open kernel modules support DMA-BUF. See "GPUDirect RDMA" at
/// docs.nvidia.com.
fn check_gpudirect_support(host_root: &HostRoot) -> Finding {
    let driver_version = host_root
        .read_text("proc/driver/nvidia/version")
        .unwrap_or_default();
    let peer_memory_module = ["nvidia_peermem", "nv_peer_mem"]
        .into_iter()
        .find(|name| host_root.exists(format!("sys/module/{name}")));
    match peer_memory_module {
        Some(peer_memory_module) => Finding::ok(
            TOPIC,
            format!("RDMA cards can access GPU memory ({peer_memory_module})"),
        ),
        None if driver_version.contains("Open Kernel Module")
            && host_root.kernel_version() >= Some((5, 12)) =>
        {
            Finding::ok(TOPIC, "RDMA cards can access GPU memory (DMA-BUF)")
        }
        None => Finding::warning(
            TOPIC,
            "RDMA cards cannot access GPU memory on this host: the GPU driver's peer memory \
             module is not loaded",
        )
        .with_fix("modprobe nvidia-peermem")
        .with_fix("echo nvidia-peermem > /etc/modules-load.d/nvidia-peermem.conf"),
    }
}

/// Finds PCI bridges whose ACS settings route transfers between an RDMA card and a GPU through the
/// CPU.
fn check_acs(host_root: &HostRoot) -> Finding {
    let mut redirecting_bridges = Vec::new();
    let mut has_unreadable_bridge = false;
    for pci_address in host_root.list_dir("sys/bus/pci/devices") {
        if !read_device_attribute(host_root, &pci_address, "class").starts_with("0x0604") {
            continue;
        }
        let config_space =
            fs::read(host_root.path(format!("sys/bus/pci/devices/{pci_address}/config")))
                .unwrap_or_default();
        // Non-root users can read only the first 64 bytes of the configuration space.
        has_unreadable_bridge |= config_space.len() < EXTENDED_CAPABILITIES_OFFSET;
        if read_acs_control(&config_space).is_some_and(|control| control & ACS_REDIRECT_BITS != 0) {
            redirecting_bridges.push(pci_address);
        }
    }
    match &redirecting_bridges[..] {
        [] if has_unreadable_bridge => Finding::unchecked(
            TOPIC,
            "cannot check whether PCI bridges route GPU transfers through the CPU (ACS): run as \
             root",
        ),
        [] => Finding::ok(
            TOPIC,
            "no PCI bridge redirects transfers between cards and GPUs (ACS)",
        ),
        _ => {
            let text = format!(
                "{} PCI bridges route transfers between RDMA cards and GPUs through the CPU \
                 (ACS): disable ACS after every boot, unless devices are passed through to \
                 virtual machines on this host",
                redirecting_bridges.len()
            );
            let disable_command =
                |bridge_address: &String| format!("setpci -s {bridge_address} ECAP_ACS+0x6.w=0000");
            redirecting_bridges
                .iter()
                .map(disable_command)
                .fold(Finding::warning(TOPIC, text), Finding::with_fix)
        }
    }
}

fn read_acs_control(config_space: &[u8]) -> Option<u16> {
    let mut offset = EXTENDED_CAPABILITIES_OFFSET;
    for _ in 0..CAPABILITIES_MAX {
        let capability_header = u32::from_le_bytes(*config_space.get(offset..)?.first_chunk()?);
        if capability_header & 0xffff == ACS_CAPABILITY_ID {
            return Some(u16::from_le_bytes(
                *config_space
                    .get(offset + ACS_CONTROL_OFFSET..)?
                    .first_chunk()?,
            ));
        }
        offset = (capability_header >> 20) as usize;
        if offset < EXTENDED_CAPABILITIES_OFFSET {
            return None;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::{HEALTHY_NIC_FILES, list_rdma_ports};
    use crate::finding::{Severity, find_by_prefix};
    use crate::root::fake_host;

    const GPU_FILES: [(&str, &str); 2] = [
        ("sys/bus/pci/devices/0000:17:00.0/vendor", "0x10de"),
        ("sys/bus/pci/devices/0000:17:00.0/class", "0x030200"),
    ];
    const BRIDGE_DIR: &str = "sys/bus/pci/devices/0000:16:00.0";

    fn run_checks(extra_files: &[(&str, &str)], acs_control_bits: u8) -> Vec<Finding> {
        let (_dir, host_root) = fake_host(&[HEALTHY_NIC_FILES, extra_files].concat());
        let mut config_space = vec![0; 4096];
        // An unrelated capability, followed by ACS at 0x148.
        config_space[0x100..0x104].copy_from_slice(&(0x148 << 20 | 1 << 16 | 1u32).to_le_bytes());
        config_space[0x148..0x14c].copy_from_slice(&(1 << 16 | ACS_CAPABILITY_ID).to_le_bytes());
        config_space[0x14e] = acs_control_bits;
        if host_root.exists(BRIDGE_DIR) {
            fs::write(host_root.path(format!("{BRIDGE_DIR}/config")), config_space).unwrap();
        }
        check_pci(&host_root, &list_rdma_ports(&host_root))
    }

    #[test]
    fn translating_iommu_is_reported() {
        assert!(
            run_checks(&[], 0)
                .iter()
                .all(|finding| finding.severity == Severity::Ok)
        );
        let findings = run_checks(
            &[(
                "sys/class/infiniband/mlx5_0/device/iommu_group/type",
                "DMA-FQ",
            )],
            0,
        );
        let finding = find_by_prefix(&findings, "the IOMMU translates");
        assert!(finding.severity == Severity::Warning && finding.commands[0].contains("iommu=pt"));
    }

    #[test]
    fn gpudirect_obstacles_are_reported() {
        let bridge_file = (&*format!("{BRIDGE_DIR}/class"), "0x060400");
        let findings = run_checks(&[&GPU_FILES[..], &[bridge_file]].concat(), 0x1d);
        let acs_finding = find_by_prefix(&findings, "1 PCI bridges");
        assert_eq!(
            acs_finding.commands,
            ["setpci -s 0000:16:00.0 ECAP_ACS+0x6.w=0000"]
        );
        assert_eq!(
            find_by_prefix(&findings, "RDMA cards cannot access").commands[0],
            "modprobe nvidia-peermem"
        );
        let module_file = ("sys/module/nvidia_peermem/refcnt", "0");
        let findings = run_checks(
            &[&GPU_FILES[..], &[bridge_file, module_file]].concat(),
            0x01,
        );
        assert!(
            findings
                .iter()
                .all(|finding| finding.severity == Severity::Ok),
            "{findings:#?}"
        );
    }
}

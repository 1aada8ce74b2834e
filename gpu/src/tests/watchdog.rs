//! Injects every kind of fault into a mock GPU (the *device*), and checks that callers of the codec
//! are unaffected. Also tests batching, and the choice between the device and the CPU.

use std::process::Command;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use tenfour_erasure::{
    BlockSums, Codec, CodecError, Shape, best_codec, block_sums, encode_shortened,
    reconstruct_shortened,
};

use super::{StripeShards, data_shards, random_stripe};
use crate::codec::DeviceCodec;
use crate::counters::OffloadCounters;
use crate::device::{Device, DeviceError, StripeJob};
use crate::engine::{DeviceEngine, SLOT_COUNT};
use crate::ffi::on_host::{HostDevice, HostSlot, host_kernels};
use crate::host_memory::RegisteredRanges;
use crate::measure;
use crate::selector::{CodecSelector, Costs, OffloadPolicy, Operation, StripeCost};

/// Time after which a batch counts as hung. It is short enough to keep the tests fast, but longer
/// than scheduling delays on a loaded machine.
const TEST_BATCH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    LaunchFails,
    PollFails,
    NeverDone,
    LaunchHangs,
    LaunchPanics,
    /// Flips a bit in the last output byte.
    WrongBit,
    /// Writes no output.
    NoOutput,
    /// The device works correctly, but each batch takes a second, and each poll is slow.
    Slow,
}

/// Selects the mock device's fault while a test runs. The condition variable is notified when the
/// fault changes.
#[derive(Debug)]
struct FaultSwitch(Mutex<Fault>, Condvar);

impl FaultSwitch {
    fn set(&self, fault: Fault) {
        *self.0.lock().unwrap() = fault;
        self.1.notify_all();
    }

    fn get(&self) -> Fault {
        *self.0.lock().unwrap()
    }
}

#[derive(Debug)]
struct FaultyDevice {
    inner_device: HostDevice,
    fault_switch: Arc<FaultSwitch>,
    launched_at: Instant,
}

impl Device for FaultyDevice {
    type Slot = HostSlot;

    fn name(&self) -> String {
        "mock device with injected faults".to_owned()
    }

    fn allocate_slot(&mut self) -> Result<HostSlot, DeviceError> {
        self.inner_device.allocate_slot()
    }

    fn registrations(&self) -> RegisteredRanges {
        self.inner_device.registrations()
    }

    fn launch(
        &mut self,
        lane_index: usize,
        jobs: &mut [StripeJob<HostSlot>],
    ) -> Result<(), DeviceError> {
        let launch_error = || DeviceError::Driver {
            call: "cuLaunchKernel",
            reason: "injected error".to_owned(),
        };
        match self.fault_switch.get() {
            Fault::LaunchFails => return Err(launch_error()),
            Fault::LaunchPanics => std::panic::panic_any("no cuFoo"),
            Fault::LaunchHangs => {
                let guard = self.fault_switch.0.lock().unwrap();
                drop(
                    self.fault_switch
                        .1
                        .wait_while(guard, |fault| *fault == Fault::LaunchHangs)
                        .unwrap(),
                );
                return Err(launch_error());
            }
            _ => {}
        }
        self.inner_device.launch(lane_index, jobs)?;
        self.launched_at = Instant::now();
        for job in jobs {
            match self.fault_switch.get() {
                Fault::WrongBit => *job.slot.output_shards_mut().last_mut().unwrap() ^= 1,
                Fault::NoOutput => job.slot.output_shards_mut().fill(0),
                _ => {}
            }
        }
        Ok(())
    }

    fn is_done(&mut self, lane_index: usize) -> Result<bool, DeviceError> {
        match self.fault_switch.get() {
            Fault::PollFails => Err(DeviceError::Driver {
                call: "cuEventQuery",
                reason: "the device is lost".to_owned(),
            }),
            Fault::NeverDone => Ok(false),
            Fault::Slow => {
                (0..20).for_each(|_| thread::sleep(Duration::from_millis(5)));
                Ok(self.launched_at.elapsed() > Duration::from_secs(1))
            }
            _ => self.inner_device.is_done(lane_index),
        }
    }
}

/// Returns a codec whose device has `fault`, the codec's counters, and a switch to change the
/// fault. Returns `None` if there is no C++ compiler.
fn faulty_codec(
    fault: Fault,
    batch_timeout: Duration,
) -> Option<(
    DeviceCodec<FaultyDevice>,
    Arc<OffloadCounters>,
    Arc<FaultSwitch>,
)> {
    let kernels = host_kernels()?;
    let fault_switch = Arc::new(FaultSwitch(Mutex::new(fault), Condvar::new()));
    let device_fault_switch = fault_switch.clone();
    let open_device = move || {
        Ok(FaultyDevice {
            inner_device: HostDevice::new(kernels),
            fault_switch: device_fault_switch,
            launched_at: Instant::now(),
        })
    };
    let counters = Arc::<OffloadCounters>::default();
    let engine = DeviceEngine::start(open_device, batch_timeout, Duration::from_secs(60)).unwrap();
    Some((
        DeviceCodec::new(engine, best_codec(), counters.clone()),
        counters,
        fault_switch,
    ))
}

fn check_encode(codec: &dyn Codec, shards: &StripeShards) -> Result<(), CodecError> {
    let mut parity: [Vec<u8>; 4] = std::array::from_fn(|_| vec![0; shards[0].len()]);
    let mut checksums = [const { BlockSums::new() }; 14];
    codec.encode(
        &data_shards(shards),
        &mut parity.each_mut().map(|shard| &mut shard[..]),
        Some(&mut checksums),
    )?;
    assert!(parity[..] == shards[10..]);
    assert!(
        checksums
            .iter()
            .zip(shards)
            .all(|(checksums, shard)| *checksums == block_sums(shard))
    );
    Ok(())
}

fn check_rebuild(codec: &dyn Codec, shards: &StripeShards, lost_indices: &[usize]) {
    let present_shards = std::array::from_fn(|shard_index| {
        (!lost_indices.contains(&shard_index)).then_some(&shards[shard_index][..])
    });
    let mut rebuilt_shards: Vec<Vec<u8>> = lost_indices
        .iter()
        .map(|_| vec![0; shards[0].len()])
        .collect();
    let mut rebuild_buffers: Vec<(usize, &mut [u8])> = lost_indices
        .iter()
        .copied()
        .zip(rebuilt_shards.iter_mut().map(|buffer| &mut buffer[..]))
        .collect();
    codec
        .reconstruct(&present_shards, &mut rebuild_buffers)
        .unwrap();
    assert!(
        rebuilt_shards
            .iter()
            .zip(lost_indices)
            .all(|(buffer, shard)| *buffer == shards[*shard])
    );
}

fn wait_until(condition: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(
            started_at.elapsed() < Duration::from_secs(20),
            "timed out waiting for the condition"
        );
        thread::sleep(Duration::from_millis(1));
    }
}

fn counter_value(counter: &std::sync::atomic::AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

#[test]
fn healthy_device_is_used() {
    let Some((codec, counters, _fault_switch)) = faulty_codec(Fault::None, TEST_BATCH_TIMEOUT)
    else {
        return;
    };
    for stripe_number in 1..=66 {
        check_encode(
            &codec,
            &random_stripe(64 * stripe_number as usize, stripe_number),
        )
        .unwrap();
    }
    let shards = random_stripe(40_000 / 64 * 64, 5);
    for lost_indices in [
        &[3][..],
        &[13],
        &[3, 11],
        &[0, 4, 9],
        &[10, 11, 12, 13],
        &[1, 2, 3, 10],
    ] {
        check_rebuild(&codec, &shards, lost_indices);
    }
    assert_eq!(codec.engine().disable_reason(), None);
    assert_eq!(
        (
            counter_value(&counters.stripes),
            counter_value(&counters.gpu_failed_stripes)
        ),
        (72, 0)
    );
}

/// Injects each fault while several callers encode concurrently. Each fault is injected twice:
/// before the first stripe, and after some stripes have succeeded.
#[test]
fn device_faults_are_invisible_to_callers() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        // Suppress the output of the injected panic.
        if info.payload().downcast_ref::<&str>() != Some(&"no cuFoo") {
            default_hook(info);
        }
    }));
    let faults = [
        (Fault::LaunchFails, "cuLaunchKernel failed: injected error"),
        (Fault::PollFails, "cuEventQuery failed: the device is lost"),
        (Fault::NeverDone, "the GPU timed out after"),
        (Fault::LaunchHangs, "the GPU timed out after"),
        (
            Fault::LaunchPanics,
            "the CUDA driver is missing or too old: no cuFoo",
        ),
        (Fault::WrongBit, "GPU kernel encode returned incorrect data"),
        (Fault::NoOutput, "GPU kernel encode returned incorrect data"),
    ];
    let shards = random_stripe(20_480, 7);
    for (fault, expected_message) in faults {
        for stripes_before_fault in [0, 3] {
            let Some((codec, counters, fault_switch)) =
                faulty_codec(Fault::None, Duration::from_millis(300))
            else {
                return;
            };
            for _ in 0..stripes_before_fault {
                check_encode(&codec, &shards).unwrap();
            }
            fault_switch.set(fault);
            thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(|| check_encode(&codec, &shards).unwrap());
                }
            });
            let failure_message = codec.engine().disable_reason().unwrap().to_string();
            assert!(
                failure_message.starts_with(expected_message),
                "{fault:?}: {failure_message}"
            );
            assert!(
                (1..=4).contains(&counter_value(&counters.gpu_failed_stripes)),
                "{fault:?}"
            );
            // The device stays disabled even if it would work again.
            fault_switch.set(Fault::None);
            check_encode(&codec, &shards).unwrap();
            check_rebuild(&codec, &shards, &[0, 5]);
            assert!(
                counter_value(&counters.stripes) <= stripes_before_fault + 3,
                "{fault:?}"
            );
            assert!(
                !codec.engine().has_free_slot()
                    && counter_value(&counters.gpu_unavailable_stripes) >= 2
            );
        }
    }
    drop(std::panic::take_hook());
}

/// A *lane* is a device stream that runs one batch of stripes at a time. While a lane is idle, each
/// stripe is launched as its own batch. When all lanes are busy, further stripes are collected into
/// one batch.
///
/// Each stripe on the device needs a buffer, called a *slot*. When no slot is free, stripes are
/// encoded on the CPU.
#[test]
fn stripes_are_batched_only_when_all_lanes_are_busy() {
    let Some((codec, counters, fault_switch)) =
        faulty_codec(Fault::NeverDone, Duration::from_secs(60))
    else {
        return;
    };
    let shards = random_stripe(4096, 9);
    let engine = codec.engine();
    let lane_count = crate::device::LANE_COUNT as u64;
    thread::scope(|scope| {
        for batch_count in 1..=lane_count {
            scope.spawn(|| check_encode(&codec, &shards).unwrap());
            wait_until(|| engine.batch_count() == batch_count);
        }
        for _ in lane_count..SLOT_COUNT as u64 {
            scope.spawn(|| check_encode(&codec, &shards).unwrap());
        }
        wait_until(|| !engine.has_free_slot());
        // This stripe is encoded on the CPU, since the device holds all slots.
        check_encode(&codec, &shards).unwrap();
        assert_eq!(counter_value(&counters.gpu_unavailable_stripes), 1);
        // Give the threads that hold slots time to submit their jobs.
        thread::sleep(Duration::from_millis(100));
        fault_switch.set(Fault::None);
    });
    assert_eq!(
        (engine.batch_count(), counter_value(&counters.stripes)),
        (lane_count + 1, SLOT_COUNT as u64)
    );
    assert_eq!(engine.disable_reason(), None);
}

#[test]
fn invalid_arguments_fail_as_on_the_cpu() {
    let Some((codec, counters, _fault_switch)) = faulty_codec(Fault::None, TEST_BATCH_TIMEOUT)
    else {
        return;
    };
    let shards = random_stripe(128, 3);
    let mut parity = [[0; 128]; 4];
    let mut unequal_data_shards = data_shards(&shards);
    unequal_data_shards[7] = &unequal_data_shards[7][..64];
    let result = codec.encode(
        &unequal_data_shards,
        &mut parity.each_mut().map(|shard| &mut shard[..]),
        None,
    );
    assert_eq!(
        result,
        Err(CodecError::UnequalShards {
            index: 7,
            expected_bytes: 128,
            found_bytes: 64
        })
    );
    let present_shards =
        std::array::from_fn(|shard_index| (shard_index != 4).then_some(&shards[shard_index][..]));
    let mut buffers = [[0; 128]; 2];
    let [first_buffer, second_buffer] = &mut buffers;
    let mut reconstruct_two = |first_index: usize, second_index: usize| {
        codec.reconstruct(
            &present_shards,
            &mut [
                (first_index, &mut first_buffer[..]),
                (second_index, &mut second_buffer[..]),
            ],
        )
    };
    assert_eq!(
        reconstruct_two(4, 4),
        Err(CodecError::AskedTwice { index: 4 })
    );
    assert_eq!(
        reconstruct_two(4, 5),
        Err(CodecError::NotMissing { index: 5 })
    );
    assert_eq!(
        reconstruct_two(4, 14),
        Err(CodecError::NoSuchShard { index: 14 })
    );
    assert_eq!(
        codec.reconstruct(&[None; 14], &mut []),
        Err(CodecError::TooFewShards { present: 0 })
    );
    assert_eq!(codec.reconstruct(&present_shards, &mut []), Ok(()));
    let oversized_shards = random_stripe((1 << 20) + 64, 4);
    let mut buffer = vec![0; (1 << 20) + 64];
    let present_shards = std::array::from_fn(|shard_index| {
        (shard_index != 4).then_some(&oversized_shards[shard_index][..])
    });
    codec
        .reconstruct(&present_shards, &mut [(4, &mut buffer)])
        .unwrap();
    assert!(buffer == oversized_shards[4]);
    assert_eq!(
        (
            counter_value(&counters.stripes),
            codec.engine().disable_reason()
        ),
        (0, None)
    );
}

#[test]
fn selection_follows_measured_costs() {
    let Some((codec, counters, fault_switch)) = faulty_codec(Fault::None, TEST_BATCH_TIMEOUT)
    else {
        return;
    };
    let selector = CodecSelector::new(codec, OffloadPolicy::Measured, 2, counters.clone());
    let shards = random_stripe(8192, 6);
    check_encode(&selector, &shards).unwrap();
    assert_eq!(
        (
            counter_value(&counters.stripes),
            counter_value(&counters.direct_cpu_stripes)
        ),
        (0, 1),
        "the CPU must be used until costs have been measured"
    );
    assert!(!selector.takes_whole_stripes());
    let cost = StripeCost {
        operation: Operation::Encode,
        shard_bytes: 8192,
        in_place: false,
        cpu: Duration::from_micros(9),
        device: Duration::from_micros(8),
        device_busy: Duration::from_micros(10),
    };
    selector.set_costs(Costs(vec![cost]));
    assert!(
        selector.takes_whole_stripes(),
        "partial stripes would be too short for the device"
    );
    check_encode(&selector, &shards).unwrap();
    check_encode(&selector, &random_stripe(4096, 6)).unwrap();
    check_rebuild(&selector, &shards, &[2]);
    assert_eq!(
        (
            counter_value(&counters.stripes),
            counter_value(&counters.direct_cpu_stripes)
        ),
        (1, 3)
    );
    fault_switch.set(Fault::LaunchFails);
    check_encode(&selector, &shards).unwrap();
    check_encode(&selector, &shards).unwrap();
    assert_eq!(
        (
            counter_value(&counters.stripes),
            counter_value(&counters.gpu_failed_stripes),
            counter_value(&counters.direct_cpu_stripes)
        ),
        (1, 1, 4)
    );
}

#[test]
fn selector_compares_cpu_time_when_all_cores_are_encoding() {
    for (processor_count, expected_offloaded_count) in [(1, 1), (2, 0)] {
        let Some((codec, counters, _fault_switch)) = faulty_codec(Fault::None, TEST_BATCH_TIMEOUT)
        else {
            return;
        };
        let selector = CodecSelector::new(
            codec,
            OffloadPolicy::Measured,
            processor_count,
            counters.clone(),
        );
        selector.set_costs(Costs(vec![StripeCost {
            operation: Operation::Encode,
            shard_bytes: 8192,
            in_place: false,
            cpu: Duration::from_micros(9),
            device: Duration::from_micros(10),
            device_busy: Duration::from_micros(8),
        }]));
        check_encode(&selector, &random_stripe(8192, 6)).unwrap();
        assert_eq!(
            counter_value(&counters.stripes),
            expected_offloaded_count,
            "wrong number of offloaded stripes with {processor_count} processors"
        );
    }
}

#[test]
#[ignore = "suspends its own process; run as a subprocess by suspended_process_keeps_its_device"]
fn stripe_in_flight_survives_sigstop() {
    // The timeout must be long enough for the threads to be scheduled after the process resumes.
    let batch_timeout = Duration::from_secs(6);
    let Some((codec, counters, _fault_switch)) = faulty_codec(Fault::Slow, batch_timeout) else {
        return;
    };
    thread::scope(|scope| {
        scope.spawn(|| check_encode(&codec, &random_stripe(4096, 2)).unwrap());
        wait_until(|| codec.engine().batch_count() == 1);
        // Suspend the process for more than three batch timeouts, so that the caller's first wait
        // for the device expires.
        let suspend_script = format!(
            "kill -STOP $PPID; sleep {}; kill -CONT $PPID",
            3 * batch_timeout.as_secs() + 1
        );
        assert!(
            Command::new("sh")
                .args(["-c", &suspend_script])
                .status()
                .unwrap()
                .success()
        );
    });
    assert_eq!(
        (
            codec.engine().disable_reason(),
            counter_value(&counters.stripes)
        ),
        (None, 1)
    );
}

/// Suspending the process (by SIGSTOP, or by pausing its virtual machine) must not be mistaken for
/// a hung device.
#[test]
fn suspended_process_keeps_its_device() {
    let mut command = Command::new(std::env::current_exe().unwrap());
    let process_output = command
        .args(["--ignored", "stripe_in_flight_survives_sigstop"])
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&process_output.stdout);
    assert!(
        stdout.contains("1 passed; 0 failed"),
        "the child test process failed: {stdout}{}",
        String::from_utf8_lossy(&process_output.stderr)
    );
}

#[test]
fn cpu_and_device_are_both_measured() {
    let Some((codec, counters, _fault_switch)) = faulty_codec(Fault::None, TEST_BATCH_TIMEOUT)
    else {
        return;
    };
    let Costs(costs) =
        measure::measure_costs(&codec, &mut vec![0x5a; measure::MEASURED_STRIPE_BYTES_MAX])
            .unwrap();
    assert_eq!(costs.len(), 10);
    assert!(
        costs.iter().all(|cost| !cost.in_place
            && cost.cpu > Duration::ZERO
            && cost.device > Duration::ZERO)
    );
    assert!(counter_value(&counters.stripes) >= 50 && codec.engine().disable_reason().is_none());
    let mut stripe_buffers = vec![vec![1; measure::MEASURED_STRIPE_BYTES_MAX]; 2];
    let mut stripe_slices: Vec<&mut [u8]> = stripe_buffers
        .iter_mut()
        .map(|memory| &mut memory[..])
        .collect();
    let gb_per_s = measure::measure_encode_throughput(
        &codec,
        &mut stripe_slices,
        4096,
        true,
        Duration::from_millis(5),
    )
    .unwrap();
    assert!(gb_per_s > 0.0);
}

#[test]
fn device_encodes_and_rebuilds_every_shape() {
    let Some((codec, counters, _)) = faulty_codec(Fault::None, TEST_BATCH_TIMEOUT) else {
        return;
    };
    let shards = random_stripe(256, 1);
    for shape in Shape::all() {
        let [device_parity, cpu_parity] = [&codec as &dyn Codec, &*best_codec()].map(|codec| {
            let mut parity = [[0; 256]; 4];
            let mut parity_slices = parity.each_mut().map(|shard| &mut shard[..]);
            encode_shortened(
                codec,
                shape,
                &data_shards(&shards),
                &mut parity_slices,
                None,
            )
            .unwrap();
            parity
        });
        assert_eq!(
            device_parity, cpu_parity,
            "the device and the CPU computed different parity for shape {shape}"
        );
        let mut present_shards = std::array::from_fn(|shard_index| {
            (1..10)
                .contains(&shard_index)
                .then(|| &shards[shard_index][..])
        });
        present_shards[12] = Some(&device_parity[2][..]);
        let mut rebuilt_shard = [0; 256];
        reconstruct_shortened(
            &codec,
            shape,
            &present_shards,
            &mut [(0, &mut rebuilt_shard[..])],
        )
        .unwrap();
        assert_eq!(
            rebuilt_shard[..],
            shards[0],
            "the device rebuilt shard 0 incorrectly for shape {shape}"
        );
    }
    assert_eq!(counters.stripes.load(Ordering::Relaxed), 20);
}

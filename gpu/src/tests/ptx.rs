//! A [`Device`] that interprets the PTX (NVIDIA's assembly language) of the bundled kernels, one
//! GPU thread at a time. This tests the CUDA compiler's output, including inline assembly and
//! parameter layout.
//!
//! The interpreter implements the instructions used in `kernel/code.ptx` and `kernel/digest.ptx`,
//! as defined by NVIDIA's "PTX ISA" 8.1. It panics on any other instruction.

use std::collections::HashMap;

use crate::device::{Device, DeviceError, StripeJob, group_by_operation};
use crate::ffi::on_host::HostSlot;
use crate::host_memory::RegisteredRanges;
use crate::work::{Kernel, KernelLaunch, THREADS_PER_BLOCK, split_into_launches};

const ERASURE_PTX: &str = include_str!("../kernel/code.ptx");
/// Distance between slots in the simulated address space. A slot is the buffer for one stripe. The
/// slot of job `n` starts at `(n + 1) * SLOT_ADDRESS_STRIDE`.
const SLOT_ADDRESS_STRIDE: u64 = 1 << 32;
/// Address of a kernel's second parameter in the simulated parameter space. The first parameter is
/// at address 0.
const SECOND_PARAMETER_ADDRESS: u64 = 1 << 16;

#[derive(Debug, Clone, Copy)]
enum Operand {
    Register(usize),
    Immediate(u64),
    /// The address `[register + offset]`.
    Memory(usize, i64),
}

#[derive(Debug)]
struct Instruction {
    /// If set, the instruction runs only when this register is nonzero.
    predicate_register: Option<usize>,
    opcode: &'static str,
    operands: Vec<Operand>,
}

/// A parsed kernel. Registers of all types share one numbering. Numbers 0 to 2 are the special
/// registers `%ctaid.x` (thread block index), `%ctaid.y` (stripe index) and `%tid.x` (thread
/// index).
#[derive(Debug)]
pub(super) struct ParsedKernel {
    instructions: Vec<Instruction>,
    register_count: usize,
}

const BLOCK_INDEX_REGISTER: usize = 0;
const STRIPE_INDEX_REGISTER: usize = 1;
const THREAD_INDEX_REGISTER: usize = 2;

/// The device's memory, accessed in vectors of 16 bytes.
pub(super) trait VectorMemory {
    /// Returns the vector at `address`, a multiple of 16.
    fn vector_at(&mut self, address: u64) -> &mut [u8; 16];
}

impl ParsedKernel {
    pub(super) fn parse(ptx: &'static str, kernel_name: &str) -> Self {
        let entry_prefix = format!(".visible .entry {kernel_name}(");
        let (_, entry_text) = ptx.split_once(&entry_prefix).unwrap();
        let (signature, body) = entry_text.split_once("{\n").unwrap();
        let (body, _) = body.split_once("\n}").unwrap();
        let parameter_count = signature.matches(".param").count() as u64;
        let mut operands_by_name: HashMap<&str, Operand> = HashMap::new();
        for (name, register_index) in [
            ("%ctaid.x", BLOCK_INDEX_REGISTER),
            ("%ctaid.y", STRIPE_INDEX_REGISTER),
            ("%tid.x", THREAD_INDEX_REGISTER),
        ] {
            operands_by_name.insert(name, Operand::Register(register_index));
        }
        let body_lines = || {
            body.lines()
                .filter_map(|line| line.split("//").next())
                .map(str::trim)
                .filter(|line| !line.is_empty())
        };
        let mut instruction_index = 0;
        for line in body_lines().filter(|line| !line.starts_with('.')) {
            match line.strip_suffix(':') {
                Some(label) => {
                    operands_by_name.insert(label, Operand::Immediate(instruction_index));
                }
                None => instruction_index += 1,
            }
        }
        let parse_parameter = |name: &str| {
            let parameter_index: u64 = name
                .strip_prefix(kernel_name)?
                .strip_prefix("_param_")?
                .parse()
                .ok()?;
            (parameter_index < parameter_count).then_some(Operand::Immediate(
                parameter_index * SECOND_PARAMETER_ADDRESS,
            ))
        };
        let mut register_count = 3;
        let mut parse_operand = |token: &'static str| {
            if let Some(known_operand) = operands_by_name.get(token) {
                return *known_operand;
            }
            if let Some(value) = token
                .strip_prefix("0x")
                .map(|digits| u64::from_str_radix(digits, 16).unwrap())
            {
                return Operand::Immediate(value);
            }
            if let Some(operand) = token
                .parse::<i64>()
                .ok()
                .map(|value| Operand::Immediate(value as u64))
                .or(parse_parameter(token))
            {
                return operand;
            }
            assert!(token.starts_with('%'), "unknown PTX operand {token:?}");
            register_count += 1;
            operands_by_name.insert(token, Operand::Register(register_count - 1));
            Operand::Register(register_count - 1)
        };
        let mut instructions = Vec::new();
        for line in body_lines().filter(|line| !line.starts_with('.') && !line.ends_with(':')) {
            let line = line.strip_suffix(';').unwrap();
            let (predicate_operand, line) = match line
                .strip_prefix('@')
                .map(|line| line.split_once(' ').unwrap())
            {
                Some((predicate, line)) => (Some(parse_operand(predicate)), line.trim()),
                None => (None, line),
            };
            let predicate_register = predicate_operand.map(|predicate| match predicate {
                Operand::Register(register) => register,
                operand => {
                    panic!("the predicate {operand:?} of a PTX instruction is not a register")
                }
            });
            let (opcode, operand_text) = line.split_once([' ', '\t']).unwrap_or((line, ""));
            let operand_tokens = operand_text
                .split(',')
                .map(|token| token.trim_matches(['{', '}', ' ', '\t']))
                .filter(|token| !token.is_empty());
            let operands = operand_tokens
                .map(|token| {
                    match token
                        .strip_prefix('[')
                        .and_then(|token| token.strip_suffix(']'))
                    {
                        Some(address_text) => {
                            let (base_token, offset_text) =
                                address_text.split_once('+').unwrap_or((address_text, "0"));
                            let offset = offset_text.parse().unwrap();
                            match parse_operand(base_token) {
                                Operand::Register(base_register) => {
                                    Operand::Memory(base_register, offset)
                                }
                                Operand::Immediate(value) => {
                                    Operand::Immediate(value.wrapping_add_signed(offset))
                                }
                                operand => {
                                    panic!(
                                        "invalid PTX address {address_text} with base {operand:?}"
                                    )
                                }
                            }
                        }
                        None => parse_operand(token),
                    }
                })
                .collect();
            instructions.push(Instruction {
                predicate_register,
                opcode,
                operands,
            });
        }
        Self {
            instructions,
            register_count,
        }
    }

    /// Runs all threads of a grid sequentially.
    pub(super) fn run_grid(
        &self,
        block_count: u32,
        stripe_count: u32,
        parameters: &[&[u8]; 2],
        memory: &mut (impl VectorMemory + ?Sized),
    ) {
        let mut registers = vec![0; self.register_count];
        for (stripe_index, block_index) in (0..stripe_count).flat_map(|stripe_index| {
            (0..block_count).map(move |block_index| (stripe_index, block_index))
        }) {
            for thread_index in 0..THREADS_PER_BLOCK {
                (
                    registers[BLOCK_INDEX_REGISTER],
                    registers[STRIPE_INDEX_REGISTER],
                ) = (u64::from(block_index), u64::from(stripe_index));
                registers[THREAD_INDEX_REGISTER] = u64::from(thread_index);
                self.run_thread(&mut registers, parameters, memory);
            }
        }
    }

    /// Runs one thread.
    fn run_thread(
        &self,
        registers: &mut [u64],
        parameters: &[&[u8]; 2],
        memory: &mut (impl VectorMemory + ?Sized),
    ) {
        let mut instruction_index = 0;
        while let Some(Instruction {
            predicate_register,
            opcode,
            operands,
        }) = self.instructions.get(instruction_index)
        {
            instruction_index += 1;
            if predicate_register.is_some_and(|register_index| registers[register_index] == 0) {
                continue;
            }
            let operand_u64 = |operand_index: usize| match operands[operand_index] {
                Operand::Register(register) => registers[register],
                Operand::Immediate(value) => value,
                Operand::Memory(base_register, offset) => {
                    registers[base_register].wrapping_add_signed(offset)
                }
            };
            let operand_u32 = |operand_index: usize| operand_u64(operand_index) as u32;
            let result = match *opcode {
                "ret" => return,
                "bra" => {
                    instruction_index = operand_u64(0) as usize;
                    continue;
                }
                "mov.b64" | "mov.u64" | "mov.u32" | "mov.pred" | "cvt.u64.u32"
                | "cvta.to.global.u64" => operand_u64(1),
                "cvt.u32.u64" => u64::from(operand_u32(1)),
                "cvt.s64.s32" => i64::from(operand_u32(1) as i32) as u64,
                "and.b32" => u64::from(operand_u32(1) & operand_u32(2)),
                "or.b32" => u64::from(operand_u32(1) | operand_u32(2)),
                "xor.b32" => u64::from(operand_u32(1) ^ operand_u32(2)),
                "shl.b32" => u64::from(operand_u32(1) << operand_u32(2)),
                "shr.u32" => u64::from(operand_u32(1) >> operand_u32(2)),
                "shf.l.wrap.b32" => {
                    let concatenated_words =
                        u64::from(operand_u32(2)) << 32 | u64::from(operand_u32(1));
                    concatenated_words << (operand_u32(3) & 31) >> 32
                }
                "shl.b64" => operand_u64(1) << operand_u64(2),
                "shr.u64" => operand_u64(1) >> operand_u64(2),
                "add.s32" => u64::from(operand_u32(1).wrapping_add(operand_u32(2))),
                "add.s64" => operand_u64(1).wrapping_add(operand_u64(2)),
                "mul.lo.s64" => operand_u64(1).wrapping_mul(operand_u64(2)),
                "mul.wide.u32" => u64::from(operand_u32(1)) * u64::from(operand_u32(2)),
                "mul.wide.s32" => {
                    (i64::from(operand_u32(1) as i32) * i64::from(operand_u32(2) as i32)) as u64
                }
                "prmt.b32" => u64::from(permute_bytes(
                    operand_u32(1),
                    operand_u32(2),
                    operand_u32(3),
                )),
                "setp.ge.u64" => u64::from(operand_u64(1) >= operand_u64(2)),
                "setp.eq.b32" | "setp.eq.s32" => u64::from(operand_u32(1) == operand_u32(2)),
                "setp.ne.s32" => u64::from(operand_u32(1) != operand_u32(2)),
                "selp.b32" | "selp.u32" => u64::from(if operand_u64(3) == 0 {
                    operand_u32(2)
                } else {
                    operand_u32(1)
                }),
                "xor.pred" => operand_u64(1) ^ operand_u64(2),
                "not.pred" => operand_u64(1) ^ 1,
                "ld.param.u32" => u64::from(u32::from_le_bytes(read_parameter(
                    parameters,
                    operand_u64(1),
                ))),
                "ld.param.u64" => u64::from_le_bytes(read_parameter(parameters, operand_u64(1))),
                "ld.global.cs.v4.u32" | "ld.global.v4.u32" => {
                    let vector = *memory.vector_at(operand_u64(4));
                    for (destination_operand, bytes) in operands.iter().zip(vector.chunks_exact(4))
                    {
                        let Operand::Register(destination_register) = *destination_operand else {
                            panic!(
                                "the destination {destination_operand:?} of a PTX load is not a register"
                            )
                        };
                        registers[destination_register] =
                            u64::from(u32::from_le_bytes(bytes.try_into().unwrap()));
                    }
                    continue;
                }
                "st.global.cs.v4.u32" | "st.global.v4.u32" => {
                    let stored_bytes: Vec<u8> = (1..=4)
                        .flat_map(|operand_index| operand_u32(operand_index).to_le_bytes())
                        .collect();
                    memory
                        .vector_at(operand_u64(0))
                        .copy_from_slice(&stored_bytes);
                    continue;
                }
                unknown_opcode => panic!(
                    "the PTX interpreter does not implement the instruction {unknown_opcode}"
                ),
            };
            let Operand::Register(destination_register) = operands[0] else {
                panic!(
                    "the destination of the PTX instruction {opcode} is not a register: {:?}",
                    operands[0]
                )
            };
            registers[destination_register] = result;
        }
        panic!("the PTX kernel ended without a `ret` instruction");
    }
}

/// Implements the PTX instruction `prmt`. Each of the four low nibbles of `selector` produces one
/// byte of the result. The nibble's low three bits pick one of the eight bytes of `low_word` and
/// `high_word`. If the nibble's top bit is set, the result byte is filled with the picked byte's
/// sign bit instead.
fn permute_bytes(low_word: u32, high_word: u32, selector: u32) -> u32 {
    let bytes = (u64::from(high_word) << 32 | u64::from(low_word)).to_le_bytes();
    u32::from_le_bytes(std::array::from_fn(|position| {
        let nibble = selector >> (4 * position);
        let byte = bytes[(nibble & 7) as usize];
        if nibble & 8 == 0 {
            byte
        } else {
            0_u8.wrapping_sub(byte >> 7)
        }
    }))
}

fn read_parameter<const BYTES: usize>(parameters: &[&[u8]; 2], address: u64) -> [u8; BYTES] {
    let parameter_index = (address / SECOND_PARAMETER_ADDRESS) as usize;
    let offset = (address % SECOND_PARAMETER_ADDRESS) as usize;
    parameters[parameter_index][offset..offset + BYTES]
        .try_into()
        .unwrap()
}

impl VectorMemory for [StripeJob<HostSlot>] {
    fn vector_at(&mut self, address: u64) -> &mut [u8; 16] {
        let job_index = address / SLOT_ADDRESS_STRIDE - 1;
        let offset = (address % SLOT_ADDRESS_STRIDE) as usize;
        assert!(offset.is_multiple_of(16), "unaligned vector at {offset}");
        (&mut self[job_index as usize].slot.memory[offset..offset + 16])
            .try_into()
            .unwrap()
    }
}

/// A device that runs the bundled PTX in the interpreter.
#[derive(Debug)]
pub(super) struct PtxDevice([ParsedKernel; Kernel::ALL.len()]);

impl PtxDevice {
    pub(super) fn new() -> Self {
        Self(Kernel::ALL.map(|kernel| ParsedKernel::parse(ERASURE_PTX, kernel.name())))
    }
}

impl Device for PtxDevice {
    type Slot = HostSlot;

    fn name(&self) -> String {
        "PTX interpreter".to_owned()
    }

    fn allocate_slot(&mut self) -> Result<HostSlot, DeviceError> {
        Ok(HostSlot::new())
    }

    fn registrations(&self) -> RegisteredRanges {
        RegisteredRanges::default()
    }

    fn launch(
        &mut self,
        _lane: usize,
        jobs: &mut [StripeJob<HostSlot>],
    ) -> Result<(), DeviceError> {
        jobs.iter_mut()
            .for_each(|job| job.slot.set_output_range(&job.work, job.shard_bytes));
        for (operation, stripes) in group_by_operation(jobs, |job_index, _| {
            (job_index as u64 + 1) * SLOT_ADDRESS_STRIDE
        }) {
            let parsed_kernel = &self.0[operation.kernel as usize];
            let coefficient_bytes: Vec<u8> = operation
                .coefficient_words()
                .iter()
                .flat_map(|word| word.to_le_bytes())
                .collect();
            for KernelLaunch {
                block_count,
                stripes,
                stripes_parameter,
            } in split_into_launches(&stripes)
            {
                parsed_kernel.run_grid(
                    block_count,
                    stripes,
                    &[&stripes_parameter.bytes(), &coefficient_bytes],
                    jobs,
                );
            }
        }
        Ok(())
    }

    fn is_done(&mut self, _lane: usize) -> Result<bool, DeviceError> {
        Ok(true)
    }
}

#[test]
fn prmt_matches_specification() {
    assert_eq!(permute_bytes(0x8070_ff01, 0, 0xba98), 0xff00_ff00);
    assert_eq!(permute_bytes(0x4433_2211, 0x8877_6655, 0x7531), 0x8866_4422);
    assert_eq!(permute_bytes(0x4433_2211, 0x8877_6655, 0xf040), 0xff11_5511);
}

//! Measures the BPF programs' stack use from the object file, as the verifier of Linux 6.1 does.
//! Newer kernels are more generous, so loading the programs there proves little.

use std::collections::BTreeMap;

use object::{
    Object, ObjectSection, ObjectSymbol, RelocationTarget, SectionIndex, SymbolKind,
    read::elf::ElfFile64,
};

pub(crate) static OBJECT: &[u8] = aya::include_bytes_aligned!("../../../../ebpf/mesh.bpf.o");

/// How much of the kernel's 512-byte stack a call chain may use. The rest is reserved for tracing
/// and growth. If a change needs more, move its data into `Work`, the per-packet state that is kept
/// off the stack. Or call its code directly from the program's entry point, so that the frames do
/// not add up.
const BUDGET: u64 = 448;

const FRAME_POINTER: u8 = 10;
const MOVE: u8 = 0xbf;
const ADD_CONSTANT: u8 = 0x07;
const CALL: u8 = 0x85;
/// This value in the source register field of a call instruction marks a call to another BPF
/// function, as opposed to a kernel helper.
const PSEUDO_CALL: u8 = 1;

/// A function's section and its offset there.
type Location = (usize, u64);

#[derive(Default)]
struct Function {
    name: String,
    /// Bytes of its own frame.
    frame: u64,
    callees: Vec<Location>,
}

fn functions(elf: &ElfFile64) -> BTreeMap<Location, Function> {
    let mut found = BTreeMap::new();
    for symbol in elf.symbols().filter(|symbol| symbol.kind() == SymbolKind::Text) {
        let SectionIndex(index) = symbol.section_index().unwrap();
        let section = elf.section_by_index(SectionIndex(index)).unwrap();
        let relocations: BTreeMap<_, _> = section.relocations().collect();
        let code = section.data_range(symbol.address(), symbol.size()).unwrap().unwrap();
        let mut function = Function { name: symbol.name().unwrap().into(), ..Function::default() };
        let mut copies_frame_pointer = [false; 16];
        for (at, bytes) in (symbol.address()..).step_by(8).zip(code.chunks_exact(8)) {
            let (operation, dst, src) = (bytes[0], bytes[1] & 15, bytes[1] >> 4);
            let offset = i64::from(i16::from_le_bytes([bytes[2], bytes[3]]));
            let constant = i64::from(i32::from_le_bytes(bytes[4..].try_into().unwrap()));
            let is_copy = &mut copies_frame_pointer[usize::from(dst)];
            // The low bits are the class: 1 loads into `dst`, 2 and 3 store, 4 and 7 compute.
            let reach = match operation & 7 {
                1 if src == FRAME_POINTER => offset,
                2 | 3 if dst == FRAME_POINTER => offset,
                7 if operation == ADD_CONSTANT && *is_copy => constant,
                _ => 0,
            };
            function.frame = function.frame.max(reach.min(0).unsigned_abs());
            if matches!(operation & 7, 0 | 1 | 4 | 7) {
                *is_copy = operation == MOVE && src == FRAME_POINTER;
            }
            if operation == CALL && src == PSEUDO_CALL {
                let (section, base) = match relocations.get(&at).map(object::Relocation::target) {
                    Some(RelocationTarget::Symbol(target)) => {
                        let target = elf.symbol_by_index(target).unwrap();
                        (target.section_index().unwrap().0, target.address())
                    }
                    _ => (index, at),
                };
                function.callees.push((section, base.wrapping_add_signed((constant + 1) * 8)));
            }
        }
        found.insert((index, symbol.address()), function);
    }
    found
}

/// The bytes of the deepest chain of calls from a function, and that chain. Linux 6.1 rounds each
/// frame up to 32 bytes (`check_max_stack_depth`).
fn deepest(functions: &BTreeMap<Location, Function>, from: Location) -> (u64, String) {
    let Function { name, frame, callees } = &functions[&from];
    let below = callees.iter().map(|callee| deepest(functions, *callee)).max();
    let (bytes, chain) = below.unwrap_or_default();
    (frame.max(&1).next_multiple_of(32) + bytes, format!("\n  {name}: {frame}{chain}"))
}

#[test]
fn the_programs_stay_within_the_stack_budget() {
    let functions = functions(&ElfFile64::parse(OBJECT).unwrap());
    let (bytes, chain) =
        functions.keys().map(|location| deepest(&functions, *location)).max().unwrap();
    assert!(chain.lines().count() > 3, "no calls were found:{chain}");
    assert!(bytes <= BUDGET, "{bytes} bytes are more than {BUDGET}:{chain}");
    println!("{bytes} bytes:{chain}");
}

//! Measures the BPF programs' stack use from the object file, as the verifier of Linux 6.1 does.
//! Newer kernels are more generous, so loading the programs there proves little.

use std::collections::BTreeMap;

use object::{
    Object, ObjectSection, ObjectSymbol, RelocationTarget, SectionIndex, SymbolKind,
    read::elf::ElfFile64,
};

pub(crate) static OBJECT: &[u8] = aya::include_bytes_aligned!("../../../../ebpf/mesh.bpf.o");

/// How much of the 512-byte BPF stack a call chain may use. The rest is reserved for tracing and
/// future growth.
///
/// If new code exceeds this, move its data into `Work`, the per-packet state that is kept off the
/// stack. Or call it directly from the program's entry point, so that fewer stack frames are
/// nested.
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
    /// The size of the function's own stack frame, in bytes.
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
        for (at, bytes) in (symbol.address()..).step_by(8).zip(code.as_chunks::<8>().0) {
            let (operation, dst, src) = (bytes[0], bytes[1] & 15, bytes[1] >> 4);
            let offset = i64::from(i16::from_le_bytes([bytes[2], bytes[3]]));
            let constant = i64::from(i32::from_le_bytes(bytes[4..].try_into().unwrap()));
            let is_copy = &mut copies_frame_pointer[usize::from(dst)];
            // Find how far below the frame pointer the instruction reaches. The opcode's low three
            // bits are its class: 1 is a load into `dst`, 2 and 3 are stores, and 4 and 7 are
            // arithmetic.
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

/// Finds the call chain from a function that uses the most stack. Returns its size in bytes and a
/// listing of it. Frames are rounded up to 32 bytes, as in Linux 6.1 (`check_max_stack_depth`).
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

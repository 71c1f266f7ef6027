//! Checks the compiled cipher against the list of its jumps in `ebpf/README.md`. The compiler may
//! turn arithmetic on a secret into a branch, which leaks timing, and no test vector would show
//! that.

use mesh_ebpf_abi::esp::cipher_test::SYMBOL;
use object::{Object, ObjectSection, ObjectSymbol, SymbolKind, read::elf::ElfFile64};

use crate::stack::OBJECT;

/// The opcodes of each cipher function's conditional jumps, in order. Before you change this list,
/// read the function's disassembly and make sure that no jump depends on a key or on the message.
const JUMPS: [(&str, &[u8]); 9] = [
    ("aead_absorb", &[0x25, 0x3d, 0xa5]),
    ("aead_chacha_block", &[0x15]),
    ("aead_chacha_init", &[]),
    ("aead_compare", &[]),
    ("aead_erase", &[]),
    ("aead_poly_block", &[]),
    ("aead_poly_finish", &[0xae]),
    ("aead_poly_init", &[]),
    ("aead_xor", &[0x25, 0x3d, 0xa5]),
];

const CALL: u8 = 0x85;

/// Whether a BPF opcode is a conditional jump. Its low three bits are the class, and its high four
/// bits the operation.
fn is_conditional_jump(opcode: u8) -> bool {
    // Classes 5 and 6 are jumps. All are conditional except `ja` (0), `call` (8) and `exit` (9).
    matches!(opcode & 7, 5 | 6) && !matches!(opcode >> 4, 0 | 8 | 9)
}

/// Whether an opcode is a division or a remainder. Their time depends on the operands, so the
/// cipher must not use them.
fn is_division(opcode: u8) -> bool {
    matches!(opcode & 7, 4 | 7) && matches!(opcode >> 4, 3 | 9)
}

#[test]
fn the_cipher_has_only_the_listed_jumps() {
    let elf: ElfFile64 = ElfFile64::parse(OBJECT).unwrap();
    let mut found = Vec::new();
    for symbol in elf.symbols().filter(|symbol| symbol.kind() == SymbolKind::Text) {
        let mangled = symbol.name().unwrap();
        let Some(at) = mangled.find(SYMBOL) else { continue };
        let name = &mangled[at..];
        let section = elf.section_by_index(symbol.section_index().unwrap()).unwrap();
        let code = section.data_range(symbol.address(), symbol.size()).unwrap().unwrap();
        let opcodes = || code.iter().copied().step_by(8);
        assert!(!opcodes().any(is_division), "{name} divides");
        // Allow only one function call each in `aead_absorb` and `aead_xor`. Any other call could
        // lead to a library function whose jumps this test does not inspect.
        let calls = opcodes().filter(|opcode| *opcode == CALL).count();
        assert_eq!(calls, usize::from(matches!(name, "aead_absorb" | "aead_xor")), "{name}");
        let jumps: Vec<u8> = opcodes().filter(|opcode| is_conditional_jump(*opcode)).collect();
        found.push((name, jumps));
    }
    found.sort();
    assert_eq!(found, JUMPS.map(|(name, jumps)| (name, jumps.to_vec())));
}

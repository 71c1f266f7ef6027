#!/bin/sh
# The linker of the programs, for `cargo xtask ebpf`: bpf-linker makes BTF from the debug
# information. The DWARF and the relocations of the line numbers are then removed: no loader reads
# them, and they are larger than the rest of the committed object.
set -eu
"${BPF_LINKER:-bpf-linker}" --btf "$@"
while [ "$1" != -o ]; do shift; done
# LLVM's version is that of tests/xtask/src/ebpf.rs.
/usr/lib/llvm-22/bin/llvm-objcopy --strip-debug --remove-section=.rel.BTF.ext "$2"

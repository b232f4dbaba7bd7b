#!/bin/sh
# Checks that a program is what a host or a board can run with nothing else installed, and as hardened as it was meant to be.
#   elf.sh FILE MACHINE     MACHINE as `readelf -h` names it
# Says everything that is wrong with it, and ends with 1 if anything is.
set -eu
[ $# -eq 2 ] || { echo "usage: elf.sh FILE MACHINE" >&2; exit 2; }
file=$1
machine=$2
export LC_ALL=C

wrong=0
wrong() {
    echo "cross: $file $*" >&2
    wrong=1
}

[ -f "$file" ] || { echo "cross: $file does not exist" >&2; exit 1; }
header=$(readelf -hW "$file" 2>&1) || { echo "cross: $file is not an ELF file" >&2; exit 1; }
segments=$(readelf -lW "$file")
is=$(echo "$header" | sed -n 's/^ *Machine: *//p')
[ "$is" = "$machine" ] || wrong "is for $is, not for $machine"
interpreter=$(echo "$segments" | sed -n 's/.*program interpreter: \(.*\)]/\1/p')
[ -z "$interpreter" ] || wrong "is not static: it needs the interpreter $interpreter"
needed=$(readelf -dW "$file" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p' | tr '\n' ' ')
[ -z "$needed" ] || wrong "is not static: it needs $needed"
# The columns before the last: type, offset, two addresses, two sizes, then the flags, such as "R E".
flags='s/^ *[A-Z_]* *0x[0-9a-f]* *0x[0-9a-f]* *0x[0-9a-f]* *0x[0-9a-f]* *0x[0-9a-f]* *\([RWE ]*[RWE]\) .*/\1/p'
if echo "$segments" | grep '^ *LOAD ' | sed -n "$flags" | grep -q 'W.*E'; then
    wrong "has a segment that is writable and executable"
fi
# Without this header the kernel makes the stack of some machines executable.
stack=$(echo "$segments" | grep '^ *GNU_STACK ' | sed -n "$flags")
case $stack in
    '') wrong "does not mark its stack as not executable (no GNU_STACK)" ;;
    *E*) wrong "needs an executable stack" ;;
esac
exit "$wrong"

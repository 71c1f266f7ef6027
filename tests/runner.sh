#!/usr/bin/env bash
# Cargo starts its programs through this script, which leaves out and names the tests that lack what
# needs.txt asks for. Rust's harness cannot do that: it shows a test that returns early as passed.
set -eu

if [[ $1 != */build/*/*/out/* || " $* " == *" --list "* ]]; then
    exec "$@"
fi

has() {
    case $1 in
    root) ((EUID == 0)) ;;
    docker*)
        [[ $(docker --version 2>/dev/null) =~ ^Docker\ version\ ([0-9]+) ]] &&
            ((BASH_REMATCH[1] >= ${1#docker}))
        ;;
    *) command -v "$1" >/dev/null ;;
    esac
}

file=${1##*/}
this=${CARGO_PKG_NAME-}/${file%-*}
skips=()

while read -r need program prefix; do
    if [[ $program != "$this" ]] || has "$need"; then
        continue
    fi

    if [[ -z $prefix ]]; then
        echo "skipped, needs $need: all tests of $program" >&2
        exit
    fi

    while read -r line; do
        if [[ $line == "$prefix"*": test" ]]; then
            echo "skipped, needs $need: ${line%: test}" >&2
            skips+=(--skip "${line%: test}")
        fi
    done < <("$1" --list "${@:2}")
done <"${0%/*}/needs.txt"

exec "$1" "${skips[@]}" "${@:2}"

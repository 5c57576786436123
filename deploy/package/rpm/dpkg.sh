#!/bin/sh
# Stands before each script of the Debian package in the RPM. Those scripts need dpkg only to compare versions.
dpkg() {
    case "$1 $3" in
    "--compare-versions lt") ;;
    "--compare-versions lt-nl") [ -n "$2" ] || return 1 ;;
    *)
        echo "sealblk: the RPM cannot run: dpkg $*" >&2
        exit 1
        ;;
    esac
    ! printf '%s\n' "$4" "$2" | sort --version-sort --check=quiet
}

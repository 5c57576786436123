# What the jobs of both security modules do.

add_disk() {
    # A boot sector that has the BIOS write one sector twice a second.
    {
        printf '\xb8\x01\x03\xb9\x02\x00\xba\x80\x00\xbb\x00\x7c\xcd\x13\xb9\x09\x00\xfb\xf4\xe2\xfc\xeb\xe9'
        head --bytes 487 /dev/zero
        printf '\x55\xaa'
    } >/var/lib/boot.img
    truncate --size 4M /var/lib/boot.img
    sealblk disk add vm-1 --from /var/lib/boot.img
    sealblk disk fill vm-1
    virsh define vm.xml
}

wait_until() {
    local - end=$((SECONDS + 300))
    set +x
    until "$@"; do
        [ "$SECONDS" -lt "$end" ] || { journalctl --lines 60; tail /var/log/libvirt/qemu/vm-1.log; return 1; }
        sleep 1
    done
}

written_bytes() {
    sealblk volume status /run/sealblk/vm-1 --json | jq .device.activity.write.bytes
}

has_written_more_than() {
    [ "$(written_bytes)" -gt "$1" ]
}

guest_writes() {
    wait_until has_written_more_than "$(written_bytes)"
}

# The next process takes QEMU's descriptors over in a reload, and gets the memory with the requests back after a restart.
guest_outlasts_its_disk_process() {
    systemctl reload sealblk@vm-1
    guest_writes
    systemctl restart sealblk@vm-1
    guest_writes
}

is_logged() {
    journalctl --boot | grep --text --max-count 1 --extended-regexp "$1"
}

label_of_qemu() {
    tr --delete '\0' <"/proc/$(cat /run/libvirt/qemu/vm-1.pid)/attr/current"
}

# The host kills the disk's back end again and again, and starts it again.

# Writes all over the disk, and compares what is there then.
written_and_read() {
    fio --name=killed --filename=/dev/vda --rw=randwrite --direct=1 --ioengine=libaio --iodepth=32 --numjobs=2 \
        --bsrange=512-64k --size=8M --offset_increment=64M --group_reporting \
        --verify=crc32c --do_verify=1 --verify_fatal=1 --randrepeat=0
}

# Until the host has killed the back end often enough.
written_and_read_again_and_again() {
    while written_and_read; do
        [ "$(ask killed)" != enough ] || return 0
    done
    return 1
}

# Requests that end while the writes before them do not.
fio --name=reads --filename=/dev/vda --rw=randread --direct=1 --ioengine=libaio --iodepth=8 --bs=4k \
    --thinktime=5ms --thinktime_blocks=8 --time_based --runtime=3600 >/dev/null 2>&1 &
ask begun >/dev/null
check fio written_and_read_again_and_again
check fio-again written_and_read
kill $!

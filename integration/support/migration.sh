# The host moves this machine again and again while it writes, reads and compares files.

# Several files at once, until /tmp/over exists. What is written is soon read again and compared. Between bursts of requests
# the processors have time for others.
written_and_read() {
    while [ ! -e /tmp/over ]; do
        fio --name=moved --directory=/mnt --rw=randwrite --direct=1 --ioengine=libaio --iodepth=16 --numjobs=2 \
            --bsrange=4k-64k --size=8M --group_reporting \
            --thinktime=50ms --thinktime_blocks=16 \
            --verify=crc32c --verify_backlog=32 --verify_fatal=1 --randrepeat=0 || return
    done
}

# One small file, made and read again past all caches.
answers() {
    dd if=/dev/urandom of=/mnt/answer bs=4k count=16 conv=fsync &&
        sum=$(md5sum </mnt/answer) &&
        echo "$sum" | dd of=/mnt/sum conv=fsync &&
        echo 3 >/proc/sys/vm/drop_caches &&
        [ "$(md5sum </mnt/answer)" = "$sum" ]
}

if [ "$(ask disk)" = empty ]; then
    check make mkfs.ext4 -q /dev/vda
    check mount mount /dev/vda /mnt
else
    check mount mount /dev/vda /mnt
    check answer [ "$(md5sum </mnt/answer)" = "$(cat /mnt/sum)" ]
fi
written_and_read >/tmp/fio.log 2>&1 &
fio=$!
check answers answers
while :; do
    order=$(ask move)
    case $order in
    again) check answers answers ;;
    write-through) check cache sh -c 'echo "write through" >/sys/block/vda/cache_type; cat /sys/block/vda/queue/write_cache' ;;
    unflushed-*) check unflushed dd if=/dev/urandom of=/mnt/unflushed bs=4k count="${order#*-}" oflag=direct conv=notrunc ;;
    *) break ;;
    esac
done
touch /tmp/over
wait $fio
written=$?
check fio sh -c "cat /tmp/fio.log; exit $written"
check unmount umount /mnt
check fsck fsck.ext4 -f -n /dev/vda

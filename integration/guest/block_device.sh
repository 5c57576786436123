# This guest is a host that is short of memory. Its disk has sealblk, and the volume that it serves to itself.
modprobe -a loop fuse
mkdir /host /data
mount /dev/vda /host
cp -n /host/libraries/* /usr/lib/x86_64-linux-gnu/
cd /host || exit

# The disk's processes and the application share little memory, and there is no swap space.
mount -t cgroup2 none /sys/fs/cgroup
echo +memory >/sys/fs/cgroup/cgroup.subtree_control
mkdir /sys/fs/cgroup/tight
echo 64M >/sys/fs/cgroup/tight/memory.max
echo 0 >/sys/fs/cgroup/tight/cgroup.procs

serve() {
    ./sealblk serve volume --socket /run/disk --no-encryption &
    server=$!
}

# Whether all threads of these processes have PF_MEMALLOC_NOIO and PF_LOCAL_THROTTLE, which PR_SET_IO_FLUSHER sets.
are_in_writeback() {
    local process flags
    for process in "$@"; do
        for flags in $(sed 's/.*) //' "/proc/$process"/task/*/stat | cut -d ' ' -f 7); do
            [ $((flags & 0x180000)) -eq $((0x180000)) ] || return
        done
    done
}

total_kib() {
    df -k /data | awk 'NR == 2 { print $2 }'
}

has_hit_limit() {
    cat /sys/fs/cgroup/tight/memory.events
    ! grep -q '^max 0' /sys/fs/cgroup/tight/memory.events && grep -q '^oom_kill 0' /sys/fs/cgroup/tight/memory.events
}

# Twice the limit passes through the page cache.
write() {
    fio --name=file --directory=/data --size=128M --bs=1M --rw=write --end_fsync=1 --verify=pattern \
        --verify_pattern=%o --verify_fatal=1 --fallocate=none
}

serve
until [ -e /run/disk ]; do sleep 0.1; done
./sealblk map /run/disk --link /run/device >/run/ready &
bridge=$!
until [ -s /run/ready ]; do sleep 0.1; done
check writeback are_in_writeback "$server" "$bridge"
check format mkfs.ext4 -q -b 4096 /run/device
check mount mount -o errors=remount-ro /run/device /data

check write write &
writer=$!
until [ "$(du -k /data | tail -n 1 | cut -f 1)" -gt 40000 ]; do sleep 0.2; done
kill -KILL "$server"
wait "$server"
serve
wait "$writer"
check limit has_hit_limit

before=$(total_kib)
./sealblk volume resize /run/disk 512M
until [ "$(blockdev --getsize64 /run/device)" -eq $((512 << 20)) ]; do sleep 0.1; done
resize2fs /run/device
check grown [ "$(total_kib)" -gt $((before + 200000)) ]
umount /data
check fsck fsck.ext4 -fn /run/device

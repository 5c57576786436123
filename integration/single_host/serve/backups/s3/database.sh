# PostgreSQL has its tables on the first disk, and its log on the second. The third disk has its programs.

mount_disks() {
    mkfs.ext4 -q /dev/vda && mkfs.ext4 -q /dev/vdb &&
        mkdir /tmp/root && mount -t ext4 -o ro /dev/vdc /tmp/root && mount -o bind /dev /tmp/root/dev &&
        mount -t ext4 /dev/vda /tmp/root/data && mount -t ext4 /dev/vdb /tmp/root/log &&
        chown 999:999 /tmp/root/data /tmp/root/log
}

# run PROGRAM ARGUMENT...: runs a program of PostgreSQL as its user.
run() {
    local program
    program=$(cd /tmp/root && echo usr/lib/postgresql/*/bin/"$1")
    shift
    PGDATA=/data/cluster PGHOST=/data chroot /tmp/root /usr/bin/setpriv --reuid=999 --regid=999 --clear-groups "/$program" "$@"
}

# With so little log and memory, pages are written and the log is reused all the time.
create() {
    run initdb --data-checksums --wal-segsize=1 --waldir=/log/wal --no-sync &&
        printf '%s\n' "listen_addresses=''" unix_socket_directories="'/data'" shared_buffers=1MB min_wal_size=2MB \
            max_wal_size=2MB dynamic_shared_memory_type=sysv jit=off >>/tmp/root/data/cluster/postgresql.conf &&
        sync && run pg_ctl start --timeout=300 --log=/data/server.log && run pgbench --initialize --quiet
}

check disks mount_disks
check database create
run pgbench --no-vacuum --client=2 --time=36000 &
while check committed run psql --tuples-only --no-align --command='SELECT count(*) FROM pgbench_history'; do
    ask next >/dev/null
done

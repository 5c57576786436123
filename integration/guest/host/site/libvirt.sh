# Writes to all disks and compares. After each round, the first disk gets the number of that round, with a flush.
round=$(dd if=/dev/vda bs=512 count=1 iflag=direct 2>/dev/null | tr -d '\0')
result found ok "${round:-0}"
while :; do
    for disk in /dev/vd?; do
        verified_writes "${disk#/dev/}" --filename="$disk" --offset=1M --size=512K --bs=4k --iodepth=4 --rate_iops=200
    done
    round=$((round + 1))
    echo "$round" | dd of=/dev/vda bs=512 conv=sync,fsync 2>/dev/null && result flushed ok "$round"
done

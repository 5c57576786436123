# Writes for each round of the benchmark, and reports the slowest request in microseconds.
while [ "$(ask round)" = begin ]; do
    fio --name=round --filename=/dev/vda --size=2M --rw=randwrite --bs=4k --direct=1 --rate_iops=100 \
        --time_based --runtime=600 --output-format=terse --terse-version=3 --output=/tmp/fio.log &
    writes() { awk '{ print $5 }' /sys/block/vda/stat; }
    before=$(writes)
    while [ "$(writes)" = "$before" ]; do sleep 0.1; done
    ask end >/dev/null
    kill -INT $!
    wait $!
    result slowest ok "$(awk -F ';' '$1 == 3 { print $80 }' /tmp/fio.log)"
done

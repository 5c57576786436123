# Runs in the root folder of the host $name. Puts /etc and /var/lib on the drive $system, and mounts the folder $shared.
# The journal stays on the machine's own drive, so that a power cut costs no log.

mount --mkdir -t ext4 "$system" mnt/system
if [ ! -e mnt/system/etc ]; then
    cp --archive etc mnt/system/
    mkdir mnt/system/lib
    cp --archive var/lib/etcd var/lib/systemd mnt/system/lib/
    echo "$name" >mnt/system/etc/hostname
    tr -d - </proc/sys/kernel/random/uuid >mnt/system/etc/machine-id
fi
mount --bind mnt/system/etc etc
mount --bind mnt/system/lib var/lib
umount mnt/system
mount --mkdir --bind "$shared" mnt/shared

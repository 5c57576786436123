# Debian's libvirt confines QEMU with SELinux, and the RPM lets QEMU use a disk.
. ./steps.sh

semodule --install debian.cil
rpm --install --nodeps sealblk.rpm
add_disk
# For the time after the removal.
cp /usr/bin/sealblk /usr/local/bin/
setenforce 1

# The hook has to start the disk.
systemctl stop sealblk@vm-1
virsh start vm-1
[[ $(label_of_qemu) == *:svirt_t:s0:c* ]]
guest_writes
guest_outlasts_its_disk_process
if is_logged 'avc: +denied.*context=[^ ]*(sealblk|initrc_t)'; then exit 1; fi
mkdir /run/sealblk/csi
[[ $(stat --format %C /run/sealblk/csi) == *:var_run_t:* ]]

rpm --erase sealblk
hash -r
if semodule --list-modules | grep sealblk; then exit 1; fi
guest_writes

# Without the module, QEMU waits for its disk.
virsh destroy vm-1
# The label that the folder has on a host that never had the module.
chcon --recursive system_u:object_r:var_run_t:s0 /run/sealblk
timeout 300 virsh start vm-1 &
wait_until is_logged 'avc: +denied +\{ write \}.*name="vm-1".*svirt_t.*tclass=sock_file permissive=0'
wait_until grep 'Failed to connect.*Permission denied' /var/log/libvirt/qemu/vm-1.log
kill $! "$(cat /run/libvirt/qemu/vm-1.pid)"

# Debian's libvirt confines QEMU with AppArmor, and the Debian package lets QEMU use a disk.
#
# Ubuntu's kernel asks the profile for `rw` on a socket's path when QEMU connects. The kernel of Debian 12 does not, but it
# asks the same when QEMU opens the path. If the profile agrees, that fails only because the file is a socket.
. ./steps.sh

# open_as VM PATH: as root, with the profile of a running VM.
open_as() {
    aa-exec --profile "libvirt-$(virsh domuuid "$1")" -- \
        qemu-system-x86_64 -M none -nodefaults -display none -chardev "serial,id=a,path=$2" 2>&1
}

is_allowed() {
    open_as "$@" | grep 'No such device or address'
}

is_denied() {
    open_as "$@" | grep 'Permission denied'
    wait_until is_logged "apparmor=\"DENIED\".*name=\"$2\".*denied_mask=\"wr\""
}

dpkg --install sealblk.deb
add_disk
virsh start vm-1
[[ $(label_of_qemu) == libvirt-*' (enforce)' ]]
guest_writes
guest_outlasts_its_disk_process
is_allowed vm-1 /run/sealblk/vm-1
is_denied vm-1 /run/sealblk/vm-1.writer
is_denied vm-1 /run/sealblk/vm-1.replace
# As for a disk with a user of its own.
mkdir /run/sealblk/own
ln /run/sealblk/vm-1 /run/sealblk/own/blk
is_allowed vm-1 /run/sealblk/own/blk
# The path that AppArmor sees when QEMU connects after a restart of the disk's service.
mkdir /sealblk
mount --bind /run/sealblk /sealblk
is_allowed vm-1 /sealblk/vm-1

dpkg --purge sealblk
virsh destroy vm-1
sed '/<disk/,/<\/disk/d; s/<name>vm-1/<name>vm-2/' vm.xml | virsh create /dev/stdin
is_denied vm-2 /run/sealblk/vm-1

# A VM that runs during the installation gets the rule, too.
dpkg --install sealblk.deb
is_allowed vm-2 /run/sealblk/vm-1

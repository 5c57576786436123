# Prints the files and processes that a host should not have when its site has no disks and no backups.

find /var/lib/sealblk /var/lib/sealblk/_drives/*/* -mindepth 1 -maxdepth 1 ! -type f ! -type s ! -name _drives ! -name lost+found
find /etc/sealblk/disks /etc/sealblk/unfinished -name '*.yaml' -o -name '*.json'
find /etc/systemd/system -name 'sealblk*@*'
find /run/sealblk -type s
find /mnt/shared/backups -type f -size +16k

for process in $(grep --files-with-matches ^sealblk /proc/[0-9]*/comm); do
    if ! grep --quiet --extended-regexp 'sealblk-(replica|upkeep|site|metrics|mounts|unlock)[.]service' "${process%comm}cgroup"; then
        echo "process $(tr '\0' ' ' <"${process%comm}cmdline")"
    fi
done

#!/bin/sh
# Mount a host's file systems and start its systemd. This script runs as process 1 of the host's new
# namespaces, so the mounts disappear with the host.
set -eu
tree=$1 disk=$2 nas=$3 apt_repository=$4 wheelhouse=$5

mount -t overlay overlay -o "lowerdir=$tree,upperdir=$disk/upper,workdir=$disk/work" "$disk/root"
cd "$disk/root"

# The kernel is shared with the real machine, so the host must not change the kernel's settings.
mount -t proc proc proc
for path in proc/sys proc/sysrq-trigger; do
    if [ -e $path ]; then
        mount --bind -o ro $path $path
    fi
done
# The proxy's unit changes this setting, which applies only to the host's own network namespace.
path=proc/sys/net/ipv4/tcp_migrate_req
if [ -e $path ]; then
    mount --bind $path $path
    mount -o remount,bind,rw $path
fi
if [ -e "$disk/meminfo" ]; then
    mount --bind -o ro "$disk/meminfo" proc/meminfo
fi
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup

mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
mkdir -p dev/pts dev/shm mnt/apt mnt/nas mnt/wheels mnt/old-root
for device in full null random tty urandom zero; do
    cp -a /dev/$device dev/
done
mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts
ln -s pts/ptmx dev/ptmx

mount --bind "$nas" mnt/nas
mount --bind -o ro "$apt_repository" mnt/apt
mount --bind -o ro "$wheelhouse" mnt/wheels

pivot_root . mnt/old-root
/bin/umount --lazy /mnt/old-root
/bin/rmdir /mnt/old-root
/bin/mount --make-rshared /

dropped=-audit_control,-audit_read,-mac_admin,-sys_module,-sys_rawio,-sys_time,-syslog,-wake_alarm
exec /usr/bin/env -i container=unshare /usr/bin/setpriv --bounding-set $dropped /lib/systemd/systemd

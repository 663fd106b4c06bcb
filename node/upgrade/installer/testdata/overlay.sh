# Usage: overlay.sh DIRECTORY SCRIPT
# Runs a script beside install.sh, in an overlay of this machine's root that is mounted below DIRECTORY.
set -eux
mount -t tmpfs tmpfs "$1"
mkdir "$1"/{upper,work,root}
mount -t overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" overlay "$1/root"
mount --rbind /dev "$1/root/dev"
mount -t proc proc "$1/root/proc"
mkdir "$1/root/trial"
cp "testdata/$2" install.sh ../../../packaging/package/repository.sh "$1/root/trial"
exec chroot "$1/root" env -i -C /trial HOME=/trial PATH=/usr/sbin:/usr/bin bash "$2"

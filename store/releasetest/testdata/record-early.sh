#!/bin/bash
# Usage: record-early.sh NUMBER VMCTL ARCHIVE
#
# Has made the archives of 0.1.0, 0.2.0 and 0.3.0, whose commands differ from those in record.sh. The program runs the pair
# a and b with a witness, and 0.3.0 also the grown cluster x, y and z. Then all hosts lose power.
# It needs root, QEMU, jq and python3. The keys and passwords in the archive protect nothing.
set -euo pipefail
if [ $$ != 1 ]; then # in these namespaces there is only a loopback, and every process ends with the script
  exec unshare --net --uts --pid --fork --kill-child --mount-proc bash "$0" "$1" "$(realpath "$2")" "$(realpath "$3")"
fi
minor=$(cut -d. -f2 <<<"$1")
archive=$3
hostname witness
ip link set lo up
mount -t tmpfs none /dev/shm
mount -t tmpfs -o mode=755 none /srv
cd /srv
mkdir bin run shown nas pool own
cp "$2" bin/vmctl
export PATH=/srv/bin:/usr/sbin:/usr/bin HOME=/srv/home
unset HTTPS_PROXY https_proxy SUDO_USER

on() { vmctl --socket "/srv/run/$1/vmctl.sock" "${@:2}"; }
shows() { on "$1" $2 | grep -E "$3"; }
await() {
  for _ in {1..120}; do
    "$@" &>/dev/null && return
    sleep 0.5
  done
  "$@"
}
declare -A hosts # the process of each, whose end takes all others of that host with it
start_agent() {
  rm -rf "/srv/run/$1" "/dev/shm/$1"
  unshare --pid --fork --kill-child --mount-proc vmctl node run --name "$1" --listen "127.0.0.1:$2" --accel tcg \
    --state-dir "/srv/$1" --runtime-dir "/srv/run/$1" --ram-dir "/dev/shm/$1" &>>"$1.log" &
  hosts[$1]=$!
  await on "$1" node status
}
join() { on "$1" cluster join "127.0.0.1:$3" --token "$(on "$2" cluster token --output json | jq -r .token)"; }
protect() {
  on "$1" vm create "$2" --memory 32M --start "${@:3}"
  await shows "$1" 'vm ls' "$2.*synced"
}

start_agent a 7160
start_agent b 7180
vmctl witness run --listen 127.0.0.1:7150 --state-dir /srv/witness &>witness.log &
hosts[witness]=$!
on a cluster init shop
join b a 7160
await vmctl witness token --state-dir /srv/witness
on a witness add 127.0.0.1:7150 --token "$(vmctl witness token --state-dir /srv/witness)"
[ "$minor" -lt 2 ] || on a ha timing 10s

# Every disk has the content of shown/disk.raw.
python3 -c 'import sys; sys.stdout.buffer.write(bytes([0, 1, 2, 3]) * 2**18)' >shown/disk.raw
disk=image=/srv/shown/disk.raw

# The guest books fails over from b to a.
protect b books --disk $disk,format=raw --protection restart
sleep 5
kill -KILL "${hosts[b]}"
await shows a 'events --vm books' guest-started
start_agent b 7180
await shows a 'vm ls' 'books.*synced'

protect a till --disk $disk,format=raw --protection restart --priority 5
protect a bank --disk $disk,format=qcow2 --protection resume
on a vm create web --memory 32M --disk $disk,format=raw --protection none

if [ "$minor" -ge 2 ]; then
  on a console token robot --role operate --output json | jq -r .secret >shown/token
  echo 'twelve letters' | on a console user anna --role administer

  # One backup of till is removed again.
  on a snapshot create bank before
  on a snapshot create till before --no-memory
  on a backup place add nas dir:/srv/nas --key-file /srv/shown/backup-key
  on a backup run till --no-memory
  sleep 1
  on a backup run till --no-memory
  on a backup rm till "$(on a backup ls till --output json | jq -r '[.. | .id? // empty][0]')"
  on a backup run bank
  on a backup run till --schedule daily --keep-daily 7
  on a export bank /srv/shown/bank.vmctl

  # The guest scrap is removed, and leaves its backup and its schedule.
  on a vm create scrap --memory 32M --disk $disk,format=raw --protection none
  on a backup run scrap
  on a backup run scrap --schedule weekly
  on a vm rm scrap --force

  # The guest own has a disk in the user's file, and migrates there and back.
  cp shown/disk.raw own/own.raw
  on a vm create own --memory 32M --disk path=/srv/own/own.raw,format=raw --protection none --start
  on a migrate own
  sleep 5
  await on b migrate own
  on a migrate till
  await shows b 'vm ls' 'till.*synced'
fi

if [ "$minor" -ge 3 ]; then
  on a pool add fast dir:/srv/pool
  on a vm create cache --memory 32M --disk $disk,format=raw,pool=fast --protection none
  fingerprint=$(on a console enable --listen 127.0.0.1:7443 --output json | jq -r .fingerprint)
  vmctl remote add shop https://127.0.0.1:7443 --token - --fingerprint "$fingerprint" <shown/token

  start_agent x 7200
  start_agent y 7220
  start_agent z 7240
  on x cluster init office
  join y x 7200
  on x ha timing 10s
  await on x cluster grow
  await join z x 7200
  await shows x 'cluster status' '^z'
  protect x mail --disk $disk,format=raw --protection restart --replica-on z
fi

sleep $((minor < 2 ? 10 : 125)) # for a sample of the load
for host in a b x; do
  [ ! -d $host ] || on $host status || true
  [ ! -d $host ] || on $host events
done
for guest in till bank books web; do
  on a vm show $guest --output json | jq -r .uuid >shown/uuid-$guest
done

kill -KILL "${hosts[@]}"
sleep 2
date -u +%FT%TZ >shown/time
rmdir --ignore-fail-on-non-empty nas pool own
find . -path '*/etcd/*' -size +1M -exec fallocate --dig-holes {} \;
tar --create --sparse --sort=name --exclude={reserve,'*.tmp'} $(ls -d */ | grep -vx -e bin/ -e run/) | gzip -9n >"$archive"

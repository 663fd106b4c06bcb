#!/bin/bash
# Usage: record.sh VMCTL ARCHIVE
#
# Lets a released vmctl run the pair a and b with a witness, and the second site hq. Then it stops them all in the middle of
# a migration, a restore and an upgrade plan, and packs what they have stored. It is written for the latest release, which
# must have been built with its number. It needs root, QEMU, curl, jq, openssl and python3.
# The keys and passwords in the archive are made here, and protect nothing.
set -euo pipefail
if [ $$ != 1 ]; then # in these namespaces there is only a loopback, and every process ends with the script
  exec unshare --net --uts --pid --fork --kill-child --mount-proc bash "$0" "$(realpath "$1")" "$(realpath "$2")"
fi
vmctl=$1
archive=$2
unset HTTPS_PROXY https_proxy
hostname witness
ip link set lo up
mount -t tmpfs none /dev/shm
mount -t tmpfs none /srv
cd /srv

on() { "$vmctl" --socket "/srv/run/$1/vmctl.sock" "${@:2}"; }
shows() { on "$1" $2 | grep -E "$3"; }
await() {
  for _ in {1..120}; do
    "$@" &>/dev/null && return
    sleep 0.5
  done
  "$@"
}
start_agent() {
  PATH=/srv/bin:$PATH "$vmctl" node run --name "$1" --listen "127.0.0.1:$2" --accel tcg \
    --state-dir "/srv/$1" --runtime-dir "/srv/run/$1" --ram-dir "/dev/shm/$1" &>"$1.log" &
  await on "$1" node status
}
totp() {
  python3 - "$1" <<'END'
import base64, hmac, sys, time
digest = hmac.digest(base64.b32decode(sys.argv[1]), (int(time.time()) // 30).to_bytes(8, 'big'), 'sha1')
offset = digest[-1] & 15
print('%06d' % ((int.from_bytes(digest[offset:offset + 4], 'big') & 0x7fffffff) % 10**6))
END
}

# An upgrade plan needs systemd and a package. With these programs, its download never ends.
mkdir bin run shown nas usb pool
printf '#!/bin/sh\necho SubState=running\n' >bin/systemctl
printf '#!/bin/sh\necho installed\n' >bin/dpkg-query
printf '#!/bin/sh\n' >bin/systemd-run
chmod +x bin/*

# The cluster, whose keys have been replaced once.
start_agent a 7160
start_agent b 7180
start_agent hq 7200
"$vmctl" witness run --listen 127.0.0.1:7150 --state-dir /srv/witness &>witness.log &
on a cluster init shop
on b cluster join 127.0.0.1:7160 --token "$(on a cluster token --output json | jq -r .token)"
await "$vmctl" witness token --state-dir /srv/witness
on a witness add 127.0.0.1:7150 --token "$("$vmctl" witness token --state-dir /srv/witness)"
await on a cluster rotate-keys
on a pool add fast dir:/srv/pool

# Logins. Anna has a second factor, and has spent her first recovery code.
seed=GEZDGNBVGY3TQOJQGEZDGNBVGY3TQOJQ
on a console enable --listen 127.0.0.1:7444
on a console token robot --role operator --output json | jq -r .secret >shown/token
jq -n --arg seed $seed --arg code "$(totp $seed)" \
  '{name: "anna", user: true, role: "administer", secret: "twelve letters", change_totp: {secret: $seed, one_time_password: $code}}' |
  curl -sS --fail-with-body --unix-socket run/a/vmctl.sock --json @- http://localhost/v1/accounts | jq -r '.recovery.codes[]' >shown/recovery-codes
jq -n --arg code "$(head -1 shown/recovery-codes)" '{name: "anna", secret: "twelve letters", code: $code}' |
  curl -sSk --fail-with-body --json @- https://127.0.0.1:7444/session

issuer=https://127.0.0.1:7190
mkdir .well-known
jq -n --arg url $issuer '{issuer: $url, authorization_endpoint: $url}' >.well-known/openid-configuration
openssl req -x509 -newkey ed25519 -nodes -keyout id.key -out id.pem -subj /CN=id -addext subjectAltName=IP:127.0.0.1
openssl s_server -quiet -WWW -accept 127.0.0.1:7190 -key id.key -cert id.pem &>/dev/null &
echo 'client secret' >secret
await on a console sso --issuer $issuer --client-id vmctl --secret-file secret --ca-file id.pem --scope groups --role admin=it

# The guest till has a backup and a copy at hq. The guest books has moved there.
python3 -c 'import sys; sys.stdout.buffer.write(bytes([0, 1, 2, 3]) * 2**18)' >disk.raw
fingerprint=$(on hq console enable --listen 127.0.0.1:7443 --output json | jq -r .fingerprint)
on hq dr accept leeds --map user=user --limit 1G --keep-days 7 --output json | jq -r .token >shown/dr-token
on a dr site add hq https://127.0.0.1:7443 --token - --fingerprint "$fingerprint" <shown/dr-token
for guest in till books; do
  on a vm create $guest --memory 32M --disk image=disk.raw --protection restart --start
  await shows a 'vm ls' "$guest.*synced"
  on a dr enable $guest --to hq --rpo 10m --rate 10M
  await shows a 'dr status' "$guest.*replicating"
done
on a vm kill books
on a dr move books --to hq
on a backup target add nas dir:/srv/nas
on a backup run till --no-memory
on a backup run till --schedule daily --keep-daily 7

on a vm create web --memory 32M --disk image=disk.raw --protection none --start

# The guest bank is durable and locked. The attempt to remove it is a job that has failed.
on a vm create bank --memory 32M --disk image=disk.raw --protection resume --durable --locked --generation-id --stop-timeout 90s --start
await shows a 'vm ls' 'bank.*synced'
on a vm rm bank --force && exit 1

# The only copy of the removed guest scrap has a damaged block in the target usb, and a check has found it.
head -c 48M /dev/urandom >scrap.raw
on a vm create scrap --memory 32M --disk image=scrap.raw --protection none
on a backup target add usb dir:/srv/usb
on a backup run scrap --to usb
on a vm rm scrap --force
find a b -path '*/packs/*' -size +8M -delete # the hosts' spare copies
mapfile -t packs < <(find usb/packs -type f -size +8M -printf '%T@ %p\n' | sort -n | cut -d' ' -f2)
dd if=/dev/zero of="${packs[0]}" bs=4K seek=1000 count=1 conv=notrunc status=none
on a backup check usb --read-data && exit 1
mkdir -p damaged/usb
cp -a usb/work damaged/usb

# Unfinished operations. The restore of scrap has given its damaged block up, and waits for a pack that never opens.
rm "${packs[-1]}"
mkfifo "${packs[-1]}"
on a backup restore scrap --instant
on a backup finish scrap --accept-loss --force &>finish.log &
head -c 16M /dev/urandom | dd of="/dev/shm/a/$(on a vm show web --output json | jq -r .uuid).ram" bs=1M seek=8 conv=notrunc,nocreat status=none
on a upgrade start --to 0.7.0 --window 'Sun 02:00' --soak 7m
await shows b 'job ls' upgrade
on a migrate web --max-bandwidth 1M &>migrate.log &
await shows a 'job ls' migrate
sleep 10 # finished jobs are stored every five seconds
on a job ls
on a job ls --finished
on a alarm ls
cat finish.log
on a upgrade status
on hq dr status

kill -STOP $(jobs -p)
date -u +%FT%TZ >shown/time
tar --create --sort=name --exclude=reserve {a,b,hq}/vmctl.db witness/*.db hq/dr damaged shown | gzip -9n >"$archive"

# cloud-init only adds logins. This removes those that an earlier seed of vmctl has added, and that the current one lacks.
cd /var/lib/cloud/instances || exit
[ ! -e "$INSTANCE_ID/vmctl-revoked" ] || exit 0

seed() { cat "$1/user-data.txt" "$1/vendor-data.txt" "$1/cloud-config.txt" 2>/dev/null; }
secrets() { seed "$1" | grep -v '^[[:space:]]*#' | grep -oE 'AAAA[A-Za-z0-9+/]{60,}|[$][0-9a-z]+[$][A-Za-z0-9./=$]{20,}'; }
accounts() {
  {
    seed "$1"
    seed "$1" | grep -q '^user:' || grep -qsx '  user:' "$1/vendor-data.txt" || cat /etc/cloud/cloud.cfg
    seed "$1" | grep -q '^ *disable_root: *false' && echo 'name: root'
  } | sed -n 's/^user:/name:/; s/^[ -]*name: *["'\'']*\([A-Za-z0-9_][A-Za-z0-9_.-]*\).*/\1/p'
}
logins() {
  for account in $(accounts "$1"); do
    secrets "$1" | sed "s/^/$account /"
  done
}

current=$(logins "$INSTANCE_ID")
for former in *; do
  seed "$former" | grep -q '^ *manage_etc_hosts: localhost$' && logins "$former"
done | sort -u | while read -r account secret; do
  echo "$current" | grep -qxF "$account $secret" && continue
  case $secret in
  AAAA*)
    keys=$(awk -F: -v account="$account" '$1 == account { print $6 }' /etc/passwd)/.ssh/authorized_keys
    grep -qsF "$secret" "$keys" && sed -i "\\|$secret|d" "$keys"
    ;;
  *) # cloud-init would undo a mere lock for an account with lock_passwd: false
    cut -d: -f1,2 /etc/shadow | grep -qxF "$account:$secret" && echo "$account:*" | chpasswd -e
    ;;
  esac
done
sync
touch "$INSTANCE_ID/vmctl-revoked"

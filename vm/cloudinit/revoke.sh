# cloud-init only adds logins. This removes those that an earlier seed of vmctl has added, and that the current one lacks.
cd /var/lib/cloud/instances || exit
[ ! -e "$INSTANCE_ID/vmctl-revoked" ] || exit 0

seed() { cat "$1/user-data.txt" "$1/vendor-data.txt" "$1/cloud-config.txt" 2>/dev/null; }
secrets() { grep -v '^[[:space:]]*#' | grep -oE 'AAAA[A-Za-z0-9+/]{60,}|[$][0-9a-z]+[$][A-Za-z0-9./=$]{20,}'; }
names() { sed -n 's/^user:/name:/; s/^[ -]*name: *["'\'']*\([A-Za-z0-9_][A-Za-z0-9_.-]*\).*/\1/p'; }
default_account() {
  {
    sed -n '/^user:/,/^[a-z]/p' "$1/cloud-config.txt"
    sed -n '/^ *user:$/,/name/p' "$1/vendor-data.txt"
    sed -n '/default_user:/,$p' /etc/cloud/cloud.cfg
  } 2>/dev/null | names | head -n1
}

# settings prints the top-level keys and the users in cloud-config.txt that can concern an account. cloud-init writes that file
# in one style, whatever the style of the user data. A part gets the text of those that its aliases refer to.
settings() {
  awk -v account="$2" -v usual="$3" '
    function finish(anchor) {
      for (anchor in anchors) {
        if (anchors[anchor] == "") anchors[anchor] = part
        else if (index(part, "*" anchor)) part = part anchors[anchor]
      }
      if (owner == "default") owner = usual
      if (owner == "" || owner == account || (key == "ssh_authorized_keys:" && account == "root")) printf "%s", part
      part = owner = ""
    }
    /^[^ -]/ { finish(); key = $1; if (key ~ /^(user|password|ssh_authorized_keys):/) owner = "default" }
    key == "users:" && /^-/ { finish() }
    key == "users:" && /^[ -] *name: / { owner = $NF; gsub(/[^A-Za-z0-9_.-]/, "", owner) }
    $NF ~ /^&/ { anchors[substr($NF, 2)] = "" }
    { part = part $0 "\n" }
    END { finish() }' "$1/cloud-config.txt" 2>/dev/null
}

# logins prints each account with each of its secrets. One that only a script has can be for any account.
logins() {
  usual=$(default_account "$1")
  configured=$(cat "$1/cloud-config.txt" 2>/dev/null | secrets)
  scripted=$(secrets <"$1/user-data.txt" | grep -vxF "$configured")
  for account in $({ seed "$1" | names; echo "$usual"; echo root; } | sort -u); do
    {
      echo "$scripted"
      settings "$1" "$account" "$usual"
      [ "$account" != "$usual" ] || cat "$1/vendor-data.txt" 2>/dev/null
    } | secrets | sed "s/^/$account /"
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

package cli

// firstSteps opens the help of vmctl itself.
var firstSteps = []helpRow{
	{"vmctl demo", "watch a failover on this machine"},
	{"vmctl doctor", "check this host"},
	{"vmctl cluster init shop", "create a cluster"},
	{"vmctl vm create web --image debian.qcow2 --start", "run a guest"},
	{"vmctl vm set web --protection resume", "protect it, once a second host has joined"},
	{"vmctl status", "see whether all is well"},
}

// examples has command lines for the help of each command. A test parses them.
var examples = map[string][]string{
	"apply": {"vmctl apply -f site/ --dry-run", "vmctl --remote leeds apply -f common/ -f leeds/"},

	"backup check":   {"vmctl backup check nas", "vmctl backup check nas --read-data"},
	"backup finish":  {"vmctl backup finish till --accept-loss"},
	"backup init":    {"vmctl backup init nas dir:/mnt/nas/vmctl --key-file /root/backup.key"},
	"backup ls":      {"vmctl backup ls", "vmctl backup ls till"},
	"backup prune":   {"vmctl backup prune nas", "vmctl backup prune nas --keep-daily 7 --keep-monthly 12 --dry-run"},
	"backup restore": {"vmctl backup restore till", "vmctl backup restore till --id 4KQX7ZPA --as till-monday --start"},
	"backup rm":      {"vmctl backup rm till 4KQX7ZPA"},
	"backup run": {
		"vmctl backup run till --to nas",
		"vmctl backup run --to nas --schedule daily --keep-daily 7 --keep-weekly 4",
	},
	"backup target add": {
		"vmctl backup target add nas dir:/mnt/nas/vmctl --key-file /root/backup.key",
		"vmctl backup target add cloud s3:https://s3.example.com/bucket/site --credentials /root/s3",
	},
	"backup target ls":    {"vmctl backup target ls"},
	"backup target rekey": {"vmctl backup target rekey nas --key-file /media/stick/nas-2.key"},
	"backup target rm":    {"vmctl backup target rm nas"},
	"backup test":         {"vmctl backup test till --console 'till is ready'"},

	"balance":            {"vmctl balance", "vmctl balance --auto on"},
	"balance service ls": {"vmctl balance service ls"},
	"balance service rm": {"vmctl balance service rm shop"},
	"balance service set": {
		"vmctl balance service set shop 192.168.1.80/24 --bridge br0 --port 80 --to 192.168.1.81 --to 192.168.1.82",
	},

	"cluster grow":        {"vmctl cluster grow", "vmctl cluster grow --etcd https://etcd.example.com:2379 --etcd-ca ca.pem"},
	"cluster init":        {"vmctl cluster init shop", "vmctl cluster init shop --listen 10.0.0.1"},
	"cluster join":        {"vmctl cluster join 10.0.0.1:7440 --token vmctl-..."},
	"cluster leave":       {"vmctl cluster leave"},
	"cluster rebuild":     {"vmctl cluster rebuild --confirm-off node-c"},
	"cluster remove":      {"vmctl cluster remove node-c", "vmctl cluster remove node-c --confirm-off"},
	"cluster resolve":     {"vmctl cluster resolve backup-target/nas --keep node-b"},
	"cluster revoke":      {"vmctl cluster revoke node-b"},
	"cluster rotate-keys": {"vmctl cluster rotate-keys"},
	"cluster set":         {"vmctl cluster set --reprotect-after 15m"},
	"cluster shrink":      {"vmctl cluster shrink"},
	"cluster shutdown":    {"vmctl cluster shutdown --timeout 5m"},
	"cluster status":      {"vmctl cluster status"},
	"cluster token":       {"vmctl cluster token"},

	"completion": {
		"vmctl completion bash > ~/.local/share/bash-completion/completions/vmctl",
		`vmctl completion zsh > "${fpath[1]}/_vmctl"`,
		"vmctl completion fish > ~/.config/fish/completions/vmctl.fish",
	},

	"console disable": {"vmctl console disable"},
	"console enable":  {"vmctl console enable", "vmctl console enable --certificate chain.pem --key key.pem"},
	"console ls":      {"vmctl console ls"},
	"console openapi": {"vmctl console openapi > openapi.json"},
	"console rm":      {"vmctl console rm anna"},
	"console sso": {
		"vmctl console sso --issuer https://id.example.com --client-id vmctl --secret-file secret --role admin=it",
	},
	"console token": {"vmctl console token monitor", "vmctl console token deploy --role admin --expire 90d"},
	"console user":  {"vmctl console user anna --role operator", "vmctl console user anna --totp"},

	"demo": {"vmctl demo", "vmctl demo --image debian.qcow2 --memory 2G"},

	"device add": {
		"vmctl device add printer --on a=usb:04b8:0202 --on b=usb:04b8:0202",
		"vmctl vm set till --device printer,required",
	},
	"device ls":   {"vmctl device ls"},
	"device rm":   {"vmctl device rm printer"},
	"device scan": {"vmctl device scan"},

	"doctor": {"vmctl doctor", "vmctl doctor --config vmctl.yaml"},

	"dr accept":   {"vmctl dr accept leeds --pool big --limit 2T --map br0=br17", "vmctl dr accept leeds --seed usb"},
	"dr disable":  {"vmctl dr disable till"},
	"dr enable":   {"vmctl dr enable till --to hq --rpo 1m --rate 1M"},
	"dr move":     {"vmctl dr move till --to hq", "vmctl dr move till --from hq"},
	"dr points":   {"vmctl dr points till", "vmctl dr points till --rm-after 4KQX7ZPA"},
	"dr promote":  {"vmctl dr promote db till --confirm-site-off"},
	"dr site add": {"vmctl dr site add hq https://hq:7443 --token - --fingerprint 3F:A2:..."},
	"dr site ls":  {"vmctl dr site ls"},
	"dr site rm":  {"vmctl dr site rm hq"},
	"dr status":   {"vmctl dr status"},
	"dr test":     {"vmctl dr test db till --keep"},

	"events": {"vmctl events --since 1h --vm web", "vmctl events --follow --output json"},

	"export": {
		"vmctl export till /mnt/usb/till.vmctl",
		"vmctl export till till.vmctl --snapshot before-upgrade",
		"vmctl export till till.ova",
		"vmctl export till --to-disk /dev/sdc",
	},

	"ft measure": {"vmctl ft measure till --duration 5m"},

	"ha drill":       {"vmctl ha drill till", "vmctl ha drill till --abrupt --stay"},
	"ha fence-check": {"vmctl ha fence-check"},
	"ha mode":        {"vmctl ha mode fence --delay 5s", "vmctl ha mode bias --bias node-a"},
	"ha promote":     {"vmctl ha promote till --confirm-peer-off"},
	"ha status":      {"vmctl ha status"},
	"ha timing":      {"vmctl ha timing", "vmctl ha timing 0.5s"},
	"ha what-if":     {"vmctl ha what-if node-a", "vmctl ha what-if node-a --failure uplink"},
	"ha why":         {"vmctl ha why till"},

	"help": {"vmctl help vm create"},

	"image ls":     {"vmctl image ls"},
	"image rm":     {"vmctl image rm tools.iso"},
	"image upload": {"vmctl image upload tools.iso", "vmctl image upload tools.iso --remote leeds"},

	"import": {
		"vmctl import /mnt/usb/till.vmctl --dry-run",
		"vmctl import till.vmctl --name till-test --start",
		"vmctl import web.ova --bridge br0 --start",
		"vmctl import ssh://root@old-server --name web",
	},

	"job cancel": {"vmctl job cancel ID"},
	"job ls":     {"vmctl job ls"},

	"migrate": {"vmctl migrate till --dry-run", "vmctl migrate till"},

	"node ls":          {"vmctl node ls"},
	"node maintenance": {"vmctl node maintenance on", "vmctl node maintenance off --node node-b"},
	"node notify-test": {"vmctl node notify-test"},
	"node run": {
		"vmctl node run --listen 10.0.0.1:7440",
		"vmctl node run --name b --listen 127.0.0.1:7450 --state-dir /tmp/b --runtime-dir /tmp/b/run",
	},
	"node shutdown": {"vmctl node shutdown"},
	"node status":   {"vmctl node status --node node-b"},

	"pool add": {
		"vmctl pool add fast dir:/srv/fast --default",
		"vmctl pool add ceph rbd:vmctl@guests --shared",
		"vmctl vm create till --disk 20G,pool=fast,replica-pool=nas --protection resume",
	},
	"pool detach": {"vmctl pool detach fast"},
	"pool drain":  {"vmctl pool drain local fast"},
	"pool ls":     {"vmctl pool ls"},
	"pool rm":     {"vmctl pool rm fast"},

	"remote add": {
		"vmctl remote add leeds https://10.8.1.10:7443 --token - --fingerprint 3F:A2:...",
		"vmctl --remote leeds vm ls",
		"vmctl status --all-remotes",
	},
	"remote ls": {"vmctl remote ls"},
	"remote rm": {"vmctl remote rm leeds"},

	"report": {"vmctl report --since 30d", "vmctl report --since 2027-01-01 --until 2027-02-01", "vmctl report --all-remotes --output json"},

	"selftest": {"vmctl selftest", "vmctl selftest --node node-b"},

	"snapshot clone": {"vmctl snapshot clone till before-upgrade till-test --start"},
	"snapshot create": {
		"vmctl snapshot create till",
		"vmctl snapshot create till before-upgrade --description 'Debian 12' --expire 30d",
	},
	"snapshot ls": {"vmctl snapshot ls till"},
	"snapshot restore": {
		"vmctl snapshot restore till before-upgrade",
		"vmctl snapshot restore till before-upgrade --discard-current",
	},
	"snapshot rm":     {"vmctl snapshot rm till before-upgrade"},
	"snapshot show":   {"vmctl snapshot show till before-upgrade"},
	"snapshot verify": {"vmctl snapshot verify till"},

	"alarm ls": {"vmctl alarm ls"},
	"status":   {"vmctl status", "vmctl status --all", "vmctl status --all-remotes --check"},

	"support": {"vmctl support report.tar.gz"},

	"top": {"vmctl top --since 12h", "vmctl top --since 7d --sort memory"},

	"upgrade pause":  {"vmctl upgrade pause", "vmctl upgrade pause --drop"},
	"upgrade resume": {"vmctl upgrade resume"},
	"upgrade start": {
		"vmctl upgrade start --to 0.6.0 --system --window 'Sun 02:00'",
		"vmctl upgrade start --to 0.6.0 --all-remotes",
	},
	"upgrade status": {"vmctl upgrade status --all-remotes"},

	"version": {"vmctl version", "vmctl version --remote leeds"},

	"vm cdrom":   {"vmctl vm cdrom web tools.iso", "vmctl vm cdrom web eject"},
	"vm clone":   {"vmctl vm clone till-template till3 --ip 192.168.1.53/24 --start"},
	"vm console": {"vmctl vm console web"},
	"vm create": {
		"vmctl vm create web --memory 1G --disk image=debian.qcow2 --nic bridge=br0 --protection resume --start",
		"vmctl vm create -f web.yaml",
	},
	"vm disk add":    {"vmctl vm disk add web 20G,name=data"},
	"vm disk move":   {"vmctl vm disk move till disk0 /srv/fast", "vmctl vm disk move till disk0 default --format qcow2"},
	"vm disk resize": {"vmctl vm disk resize till disk0 40G", "vmctl vm disk resize till disk0 +10G"},
	"vm disk rm":     {"vmctl vm disk rm web data --delete"},
	"vm diverged": {
		"vmctl vm diverged till",
		"vmctl vm diverged till --export 3 --to /mnt/usb",
		"vmctl vm diverged till --rm 3",
	},
	"vm exec": {
		"vmctl vm exec web -- systemctl is-active nginx",
		"vmctl vm exec web --stdin -- sh < setup.sh",
		"vmctl vm exec office -- cmd /c ver",
	},
	"vm kill":     {"vmctl vm kill web"},
	"vm logs":     {"vmctl vm logs web --tail 20 --follow"},
	"vm ls":       {"vmctl vm ls", "vmctl vm ls --label role=till -o json"},
	"vm nic add":  {"vmctl vm nic add web bridge=br0,vlan=20"},
	"vm nic set":  {"vmctl vm nic set web 0 vlan=21"},
	"vm nic rm":   {"vmctl vm nic rm web 1"},
	"vm pause":    {"vmctl vm pause web"},
	"vm reboot":   {"vmctl vm reboot web", "vmctl vm reboot --label role=till"},
	"vm register": {"vmctl vm register", "vmctl vm register web"},
	"vm rename":   {"vmctl vm rename web shop"},
	"vm reset":    {"vmctl vm reset web"},
	"vm rm":       {"vmctl vm rm web"},
	"vm set": {
		"vmctl vm set web --protection resume",
		"vmctl vm set web --memory 2G --pending",
		"vmctl vm set db --locked",
	},
	"vm show":    {"vmctl vm show web"},
	"vm ssh":     {"vmctl vm ssh web", "vmctl vm ssh anna@web -- uptime"},
	"vm start":   {"vmctl vm start db web", "vmctl vm start --label role=till"},
	"vm stop":    {"vmctl vm stop web db --timeout 5m", "vmctl vm stop --all"},
	"vm tune":    {"vmctl vm tune web --dry-run", "vmctl vm tune anna@web --restart"},
	"vm unpause": {"vmctl vm unpause web"},
	"vm verify":  {"vmctl vm verify web"},
	"vm wait":    {"vmctl vm wait till --state synced --timeout 5m", "vmctl vm wait till --for login"},

	"witness add":    {"vmctl witness add 10.0.0.3:7441 --token vmctl-..."},
	"witness remove": {"vmctl witness remove"},
	"witness run":    {"vmctl witness run", "vmctl witness run --listen 10.0.0.3:7441"},
	"witness status": {"vmctl witness status"},
	"witness token":  {"vmctl witness token"},
}

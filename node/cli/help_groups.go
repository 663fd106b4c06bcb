package cli

import (
	"slices"
	"strings"
)

// helpGroup is a heading in a long list of commands or flags.
type helpGroup struct {
	title string
	names string // separated by spaces, in the order of the help
}

// withoutGrouped returns the names that none of the groups lists.
func withoutGrouped(names []string, groups []helpGroup) []string {
	var grouped []string
	for _, group := range groups {
		grouped = append(grouped, strings.Fields(group.names)...)
	}
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(grouped, name) })
}

// commandGroups orders the commands of vmctl itself, and of its large groups.
var commandGroups = map[string][]helpGroup{
	"": {
		{"Monitoring", "status alarm events report top job"},
		{"Guests", "vm migrate image import export apply"},
		{"Protection and recovery", "ha snapshot backup dr ft"},
		{"Hosts", "cluster node witness pool device balance upgrade"},
		{"Access", "console remote"},
		{"Checks and help", "demo doctor selftest support completion version help"},
	},
	"vm": {
		{"Inspect", "ls show logs wait"},
		{"Create and remove", "create clone rm"},
		{"Power", "start stop reboot kill reset pause unpause"},
		{"Log in", "console ssh exec"},
		{"Change", "set rename disk nic cdrom tune"},
		{"Repair", "verify diverged register"},
	},
	"cluster": {
		{"Set up", "init token join grow set"},
		{"Operate", "status shutdown rotate-keys"},
		{"Remove nodes", "leave remove revoke shrink"},
		{"Repair", "resolve rebuild"},
	},
}

var specFlagGroups = []helpGroup{
	{"General", "file start pending discard-pending os description label template locked force"},
	{"CPUs and memory", "cpus memory max-cpus max-memory cpu"},
	{"Disks, network and devices", "image checksum disk bus cdrom nic allow-in allow-out display tablet device remove-device"},
	{"Login and addresses (cloud-init)", "user ssh-key password ip gateway dns cloud-init network-config"},
	{"Protection", "protection durable interval recovery isolation standby resync-rate activity-log"},
	{"Fault tolerance", "latency max-slowdown degraded fast-failover"},
	{"Start, stop and crashes", "autostart priority after attempts backoff stop-timeout restart restart-attempts on-crash hang-timeout"},
	{"Placement", "home failback failback-delay replica-on allow-unencrypted host-label anti-affinity pinned"},
	{"Firmware and boot", "firmware secure-boot tpm boot kernel initrd append"},
	{"Limits", "cpu-limit cpu-weight memory-max io-read io-write net-rate"},
	{"Virtual hardware", "machine accel hotplug virtio queues vhost generation-id sata-trim"},
}

// flagGroups orders the flags of the commands that have many.
var flagGroups = map[string][]helpGroup{
	"vm create": specFlagGroups,
	"vm set":    specFlagGroups,
	"node run": {
		{"General", "config name verbose metrics"},
		{"Network", "listen advertise heartbeat-only"},
		{"Directories", "state-dir runtime-dir ram-dir"},
		{"Guests", "accel dirty-tracking guest-memory memory-reserve"},
		{"Safety", "watchdog jail jail-paths"},
	},
	"backup run": {
		{"Backup", "to schedule quiesce no-memory description"},
		{"Retention", "keep-last keep-hourly keep-daily keep-weekly keep-monthly keep-yearly"},
	},
	"backup restore": {
		{"Which backup", "id from origin"},
		{"The restored guest", "as start instant no-memory cpus memory"},
		{"Overrides", "discard-current full accept-loss allow-unencrypted force"},
	},
	"import": {
		{"General", "name start dry-run allow-unencrypted force"},
		{"Source", "guest checksum no-memory disk disk-dir"},
		{"Conversion", "bridge map cpus memory"},
	},
	"upgrade start": {
		{"What to install", "to package system confirm-unlocks"},
		{"When", "window window-length soak timeout"},
		{"Several sites", "all-remotes waves skip name"},
	},
}

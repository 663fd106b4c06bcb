package cli

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/urfave/cli/v2"
)

// TestWrongUsage checks that each usage error is rejected with exit code 2 and an explanation,
// before the agent is contacted.
func TestWrongUsage(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("VMCTL_SOCKET", filepath.Join(dir, "none"))
	for _, test := range []struct{ line, say string }{
		{"nope", `unknown command "nope"`},
		{"vm nope", `unknown command "nope"`},
		{"vm creat web", "unknown command \"creat\"; did you mean `vmctl vm create`?"},
		{"vm set web --failback-delay 1 --failback-delay 2", "--failback-delay is given twice"},
		{"vm ls --failback-delay 1", "unknown flag --failback-delay"},
		{"events --nodes some", "use all or local"},
		{"vm status web", "did you mean `vmctl vm show`?"},
		{"restart web", "did you mean `vmctl vm reboot`?"},
		{"vm migrate web", "did you mean `vmctl migrate`?"},
		{"list", "did you mean `vmctl vm ls`?"},
		{"start web", "did you mean `vmctl vm start`?"},
		{"statsu", "did you mean `vmctl status`?"},
		{"vm", "a command is missing; use one of: create, set, rename"},
		{"cluster", "a command is missing"},
		{"--nope", "unknown flag --nope"},
		{"vm ls --nope", "vmctl vm ls: unknown flag --nope"},
		{"vm ls extra", "too many arguments"},
		{"vm show", "NAME is missing"},
		{"vm show a b", "too many arguments"},
		{"vm show ''", "NAME is empty"},
		{"vm start", "NAME is missing"},
		{"vm start ''", "NAME is empty"},
		{"vm stop a --timeout x", "invalid value"},
		{"vm stop a --timeout -5s", "below zero"},
		{"vm stop a --timeout", "--timeout needs a value"},
		{"vm rm", "NAME is missing"},
		{"vm rm web -f", "unknown flag -f; did you mean --force?"},
		{"vm set web --autostart on", `too many arguments: ["on"]; write --autostart=on`},
		{"vm diverged", "NAME is missing"},
		{"vm disk", "a command is missing; use one of: add, rm, move, resize"},
		{"vm disk move web disk0", "DIR is missing"},
		{"vm disk move web disk0 ''", "DIR is empty"},
		{"vm disk nope", `unknown command "nope"`},
		{"vm disk resize web", "DISK and SIZE are missing"},
		{"vm disk resize web disk0 ''", "SIZE is empty"},
		{"vm disk resize web disk0 -1G", "unknown flag"},
		{"vm disk resize web disk0 1G 2G", "too many arguments"},
		{"vm diverged web --rm x", "invalid value"},
		{"node shutdown now", "too many"},
		{"vm set web", "nothing to change"},
		{"vm set --memory 1G", "NAME is missing"},
		{"vm wait web --state runing", `"runing" is not a state`},
		{"vm wait web --timeout -1s", "below zero"},
		{"vm create", "NAME is missing"},
		{"vm create a b", "too many arguments"},
		{"vm create web --memory", "--memory needs a value"},
		{"vm create web --cpus 0", "--cpus 0: use more than 0; 1 is the default"},
		{"vm create help --cpus 0", "--cpus 0"},
		{"vm create h --cpus 0", "--cpus 0"},
		{"vm create web --memory ''", "is empty"},
		{"vm create web --memory=", "is empty"},
		{"vm create web --memory 0", "--memory 0: use more than 0; 512M is the default"},
		{"vm create web --interval 0", "--interval 0: use more than 0; 0.5 is the default"},
		{"vm create web --memory 0M", "--memory 0: use more than 0; 512M is the default"},
		{"vm create web --memory 512MB", "vmctl vm create: --memory: size \"512MB\": unit MB is ambiguous, write M or MiB"},
		{"vm set web --resync-rate fast", "vmctl vm set: --resync-rate: size \"fast\""},
		{"vm create web --disk debian.qcow2", `"debian.qcow2" is a file: write image=debian.qcow2 for a copy of it, or path=debian.qcow2`},
		{"vm create web --disk size=/srv/debian", "write image=/srv/debian"},
		{"vm create web --disk image=a.qcow2,20G", `"20G" is not key=value: write size=20G`},
		{"vm create web --disk 20G,qcow2", "write format=qcow2"},
		{"vm create web --nic br0", "write bridge=br0"},
		{"vm set web --nic tap0", "write tap=tap0"},
		{"vm set web --nic bridge=br0,52:54:00:12:34:56", "write mac=52:54:00:12:34:56"},
		{"vm create web --cpu 2", "--cpu 2: this is the model; for the number of CPUs use --cpus 2"},
		{"vm set web --cpus host", "the model is --cpu"},
		{"vm create web --image ''", "--image is empty"},
		{"vm create web --image a.qcow2,20G", "write size=20G"},
		{"vm create web --user ''", "--user is empty"},
		{"vm create web --user anna --ssh-key " + filepath.Join(dir, "none.pub"), "--ssh-key: open"},
		{"vm create web --user anna --ssh-key " + dir, "is a directory"},
		{"vm create web --cloud-init " + filepath.Join(dir, "none"), "--cloud-init: open"},
		{"vm ssh", "NAME is missing"},
		{"vm create web --vcpus=2", "unknown flag --vcpus; use --cpus"},
		{"vm set web --protecton resume", "unknown flag --protecton; did you mean --protection?"},
		{"vm create web --disk 0", "--disk 0: size: use more than 0"},
		{"vm create web --disk name=x,size=5GB", "--disk name=x,size=5GB: size \"5GB\": unit GB is ambiguous"},
		{"vm create web --disk 5G,preallocate=maybe", "preallocate: \"maybe\" is not true or false"},
		{"vm create web --interval soon", "for flag --interval: give a time"},
		{"vm create web --autostart=maybe", "for flag --autostart: use true or false"},
		{"vm create web --attempts 0", "--attempts 0: use more than 0; 1000 is the default"},
		{"vm create web --backoff 0", "--backoff 0: use more than 0; 5 is the default"},
		{"vm set web --backoff 0.0", "--backoff 0: use more than 0; 5 is the default"},
		{"vm set web --failback-delay 0", "--failback-delay 0: use more than 0; 60 is the default"},
		{"vm set web --cpu ''", "leave the flag out to change nothing"},
		{"vm create web --kernel ''", "is empty"},
		{"vm set web --protection ''", "is empty"},
		{"vm create web --cpus two", "invalid value"},
		{"vm create web --disk ''", "size has no value"},
		{"vm create web -f x.yaml", "not both"},
		{"vm create -f x.yaml --memory 1G", "not both"},
		{"vm create -f " + filepath.Join(dir, "none.yaml"), "no such file"},
		{"vm create -f " + dir, "is a directory"},
		{"vm create -f /dev/zero", "larger than"},
		{"vm create -f ''", "no such file"},
		{"cluster init", "NAME is missing"},
		{"cluster join --token T", "ADDR:PORT is missing"},
		{"cluster join a:1", "--token is missing"},
		{"cluster join a:1 --token ''", "--token is missing"},
		{"cluster token extra", "too many"},
		{"ha mode bias fence", "too many"},
		{"ha mode bias", "--bias is missing"},
		{"ha mode bias --bias ''", "--bias is missing"},
		{"ha mode fence --delay -5s", "below zero"},
		{"ha mode fence --delay 2h", "use at most 1h"},
		{"node maintenance ON", `"ON": use on or off`},
		{"vm create web --cpus 1 --cpus 2", "vmctl vm create: --cpus is given twice"},
		{"vm create -f x --file y", "--file is given twice"},
		{"vm rm --force web --force", "--force is given twice"},
		{"vm stop web --timeout 1s --timeout=2s", "--timeout is given twice"},
		{"vm set web --resync-rate ''", "is empty"},
		{"ha mode none --bias a", "--bias only with mode bias"},
		{"ha mode bias --bias a --delay 1s", "--delay only with mode fence"},
		{"witness add a:1", "--token is missing"},
		{"witness run extra", "too many"},
		{"node run extra", "too many"},
		{"node run --config " + filepath.Join(dir, "none"), "no such file"},
		{"ha why", "VM is missing"},
		{"ha promote", "VM is missing"},
		{"ha timing soon", "not a time"},
		{"migrate", "VM is missing"},
		{"migrate help --mode live", `unknown mode "live"`},
		{"migrate web --host node-b", "vmctl migrate: unknown flag --host"},
		{"migrate web --down-time 1", "did you mean --downtime?"},
		{"migrate web --downtime 100", "a downtime of 100 s is above 15 s: for milliseconds write 100ms"},
		{"migrate web --downtime 3s --max-downtime 2s", "a longest downtime of 2 s is shorter than the downtime aimed at, 3 s"},
		{"migrate web --max-slowdown 0.5", "0.5 may mean 50 % or 0.5 %"},
		{"vm set web --latency fast", "such as 25ms"},
		{"vm set web --latency 25", "such as 25ms"},
		{"vm set web --max-slowdown 1m", "max-slowdown"},
		{"migrate web --max-slowdown half", `"half" is not a percentage`},
		{"migrate web --max-bandwidth 50", "a bandwidth of 50 bytes a second is too low: use 1M or more"},
		{"migrate web --max-bandwidth 50MB/s", "write 50Mbit for bits, or 50M for bytes"},
		{"snapshot create", "VM and NAME are missing"},
		{"snapshot create web first now", "too many arguments"},
		{"snapshot create web --expire 0", "--expire 0: use more than 0"},
		{"snapshot create web --expire later", `"later" is not a time`},
		{"snapshot clone web first", "NEWVM is missing"},
		{"snapshot rm web", "NAME is missing"},
		{"snapshot ls web first", "too many arguments"},
		{"events --since -5m", "below zero"},
		{"events --since lately", "invalid value"},
		{"import", "FILE is missing"},
		{"import web.ova --memory 4GB", "unit GB is ambiguous"},
		{"import web.ova --memory 0", "--memory: use more than 0"},
		{"import web.ova --cpus 0", "--cpus 0: use more than 0"},
		{"import web.ova --bridge ''", "--bridge is empty"},
		{"import web.ova --disk /dev/sda", "--disk is only for a running machine"},
		{"import ssh://root@old --start", "switch that off first"},
		{"export web", "FILE is missing"},
		{"export web web.ova --format raw", `--format "raw": use one of vmctl, ova`},
		{"export web web.ova --disk disk0", "formats that take one disk"},
		{"export web web.vmdk --force", "a file is never replaced"},
		{"export web web.img --to-disk /dev/sdx", "too many arguments"},
		{"export web --to-disk /dev/sdx --format ova", "cannot be used with --to-disk"},
		{"guard", "CONFIG is missing"},
		{"guard --nope", "unknown flag --nope"},
		{"doctor now", "too many"},
		{"status now", "too many"},
		{"--output xml vm ls", `--output "xml"`},
		{"vm ls --output xml", `--output "xml"`},
		{"vm ls --output", "--output needs a value"},
	} {
		code, stdout, stderr := run("", splitArgs(test.line)...)
		if code != 2 || stdout != "" || !strings.Contains(stderr, test.say) || strings.Contains(stderr, "goroutine") {
			t.Errorf("vmctl %s: exit code %d, out %q, err %q", test.line, code, stdout, stderr)
		}
	}
}

// TestCommaInAPath checks that a comma in a file name gives a specific error instead of being read
// as another option.
func TestCommaInAPath(t *testing.T) {
	if _, err := parseDeviceOptions("disk", "image=my disk, copy.raw"); err == nil || !strings.Contains(err.Error(), "a comma separates options") {
		t.Error(err)
	}
}

// splitArgs splits a command line at white space. It turns a pair of single quotes into an empty
// argument, as a shell does.
func splitArgs(line string) []string {
	list := strings.Fields(line)
	for i := range list {
		if list[i] == "''" {
			list[i] = ""
		}
	}
	return list
}

// TestUnknownFlag checks that every command rejects an unknown flag in the same way.
func TestUnknownFlag(t *testing.T) {
	t.Setenv("VMCTL_SOCKET", filepath.Join(t.TempDir(), "none"))
	var visit func(commands []*cli.Command, path ...string)
	visit = func(commands []*cli.Command, path ...string) {
		for _, command := range commands {
			commandPath := append(slices.Clip(path), command.Name)
			code, stdout, stderr := run("", append(slices.Clip(commandPath), "--nosuch")...)
			if code != 2 || stdout != "" || !strings.Contains(stderr, "unknown flag --nosuch") {
				t.Errorf("vmctl %v --nosuch: exit code %d, out %q, err %q", commandPath, code, stdout, stderr)
			}
			visit(command.Subcommands, commandPath...)
		}
	}
	visit(newApp(nil, nil, nil).Commands)
	if code, _, stderr := run("", "export", "help", "help.vmctl"); code != 5 {
		t.Errorf("a guest named help: exit code %d, %s", code, stderr)
	}
	if code, stdout, _ := run("", "status", "help"); code != 0 || !strings.Contains(stdout, "USAGE") {
		t.Errorf("status help: exit code %d, %s", code, stdout)
	}
}

// TestNoAgent checks that every command that needs the agent fails in the same way when no agent is
// running.
func TestNoAgent(t *testing.T) {
	t.Setenv("VMCTL_SOCKET", filepath.Join(t.TempDir(), "none"))
	arguments := map[string][]string{
		"cluster init": {"shop"}, "cluster set": {"--reprotect-after", "1m"}, "cluster join": {"a:1", "--token", "T"}, "witness add": {"a:1", "--token", "T"},
		"snapshot show": {"web", "first"}, "snapshot restore": {"web", "first"}, "snapshot clone": {"web", "first", "web2"}, "snapshot rm": {"web", "first"},
		"backup init": {"nas", "dir:/mnt/nas"}, "backup target add": {"nas", "dir:/mnt/nas"}, "backup rm": {"web", "0123"},
		"export": {"web", "web.vmctl"}, "vm cdrom": {"web", "eject"}, "backup target rekey": {"nas", "--key-file", "doc.go"},
		"vm set": {"web", "--cpus", "2"}, "vm disk resize": {"web", "disk0", "+1G"}, "vm disk move": {"web", "disk0", "/srv"},
		"node maintenance": {"on"}, "ha timing": {"1s"}, "upgrade start": {"--system"},
		"pool add": {"fast", "dir:/srv/fast"}, "pool drain": {"local", "fast"}, "vm disk add": {"web", "1G"}, "vm disk rm": {"web", "disk1"},
		"vm nic add": {"web", "bridge=br0"}, "vm nic rm": {"web", "0"}, "vm nic set": {"web", "0", "vlan=21"},
		"dr site add": {"hq", "https://hq:7443", "--token", "T", "--system-ca"}, "dr move": {"web", "--to", "hq"},
		"vm exec": {"web", "true"}, "vm rename": {"web", "shop"}, "vm clone": {"web", "shop"}, "image upload": {"doc.go"},
		"device add": {"scale", "--on", "a=serial:/dev/ttyS1"}, "apply": {"-f", "-"},
		"balance service set": {"shop", "10.0.0.9/24", "--bridge", "br0", "--port", "80", "--to", "10.0.0.5"},
	}
	offline := map[string]bool{
		"node run": true, "witness run": true, "witness token": true, "doctor": true, "console openapi": true,
		"remote add": true, "remote ls": true, "remote rm": true, "support": true, "demo": true,
		"help": true, "version": true, "completion": true,
	}
	var visit func(command *cli.Command, path ...string)
	visit = func(command *cli.Command, path ...string) {
		for _, sub := range command.Subcommands {
			visit(sub, append(path[:len(path):len(path)], sub.Name)...)
		}
		if len(command.Subcommands) > 0 {
			return
		}
		name := strings.Join(path, " ")
		if offline[name] || command.Hidden {
			return
		}
		args, known := arguments[name]
		if !known && command.ArgsUsage != "" {
			args = []string{"web"}
		}
		for _, form := range []string{"table", "json"} {
			code, stdout, stderr := run("name: web", append(append(path, "--output", form), args...)...)
			if code != 5 || stdout != "" || !strings.Contains(stderr, "vmctl node run") {
				t.Errorf("vmctl %s %v: exit code %d, out %q, err %q", name, args, code, stdout, stderr)
			}
		}
	}
	for _, command := range newApp(nil, nil, nil).Commands {
		visit(command, command.Name)
	}
}

func TestEnvironment(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("VMCTL_SOCKET", filepath.Join(dir, "from-env"))
	if _, _, stderr := run("", "vm", "ls"); !strings.Contains(stderr, "from-env") {
		t.Errorf("VMCTL_SOCKET: %s", stderr)
	}
	if _, _, stderr := run("", "vm", "ls", "--socket", filepath.Join(dir, "from-flag")); !strings.Contains(stderr, "from-flag") {
		t.Errorf("a flag overriding VMCTL_SOCKET: %s", stderr)
	}
	t.Setenv("VMCTL_OUTPUT", "xml")
	if code, _, stderr := run("", "vm", "ls"); code != 2 || !strings.Contains(stderr, "xml") {
		t.Errorf("VMCTL_OUTPUT: %d %s", code, stderr)
	}
	if code, _, _ := run("", "vm", "ls", "--output", "table"); code != 5 {
		t.Errorf("a flag overriding VMCTL_OUTPUT: %d", code)
	}
	t.Setenv("VMCTL_OUTPUT", "")
	t.Setenv("VMCTL_SOCKET", "")
	if code, _, stderr := run("", "vm", "ls", "--socket", filepath.Join(dir, "none")); code != 5 {
		t.Errorf("empty variables: %d %s", code, stderr)
	}
	if code, _, stderr := run("", "--version"); code != 0 || stderr != "" {
		t.Errorf("--version: %d %s", code, stderr)
	}
	if code, out, _ := run(""); code != 0 || !strings.Contains(out, "Exit codes") {
		t.Errorf("no arguments: %d %s", code, out)
	}
}

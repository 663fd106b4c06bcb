package e2e

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestRemote manages a site over HTTPS, also while its first host is off.
func TestRemote(t *testing.T) {
	s := newSite(t)
	var link api.ConsoleLink
	s.must(json.Unmarshal([]byte(s.expect(0, "console enable --output json")), &link))
	s.expect(0, "console enable --node b", s.B.Addr)
	var account api.Account
	s.must(json.Unmarshal([]byte(s.expect(0, "console token desk --role admin --output json")), &account))
	s.expect(0, "vm create till --protection none --memory 16M --disk 8M --node b --user anna --password hunter2-hunter2 --description pin-4711")

	add := "remote add shop " + s.A.Addr + " --token "
	s.expect(6, add+account.Secret, "which you have not given")
	s.expect(1, add+"wrong --fingerprint "+link.Fingerprint, "does not accept the token")
	s.expect(6, add+account.Secret+" --fingerprint 00:11", "another fingerprint")
	s.expect(0, add+account.Secret+" --fingerprint "+link.Fingerprint, s.B.Addr, "!warning")
	s.expect(0, "remote add shop "+s.B.Addr+" --replace") // a stays the first host, which the last command checks
	s.expect(0, "remote ls --output json", "!"+account.Secret)
	s.expect(0, "--remote shop cluster status", "CERTIFICATE EXPIRES", "days", "!unknown")
	s.expect(0, "vm rename till pos --remote shop")
	s.expect(0, "--remote shop vm start --generate-bash-completion", "pos\n")

	content := strings.Repeat(rand.Text(), 1<<20) // far beyond the limits on the size and rate of other requests
	s.must(os.WriteFile(filepath.Join(s.desk, "tools.iso"), []byte(content), 0o600))
	path := strings.TrimSpace(s.expect(0, "--remote shop --node b image upload tools.iso", s.B.StateDir()))
	if stored, err := os.ReadFile(path); string(stored) != content {
		t.Errorf("the upload has %d bytes: %v", len(stored), err)
	}

	s.write("key", "the-backup-key")
	s.must(os.Mkdir(filepath.Join(s.desk, "nas"), 0o700))
	s.expect(0, "--remote shop backup target add nas dir:DESK/nas --key-file key")
	s.expect(0, "--remote shop backup run pos")
	s.expect(0, "status --all-remotes", "shop", "0 of 1", " min")
	s.expect(0, "--remote shop support report.tgz", "!warning")
	archive, err := exec.Command("tar", "-xvOzf", filepath.Join(s.desk, "report.tgz")).CombinedOutput()
	s.must(err)
	for text, wanted := range map[string]bool{
		"/a/status.json": true, "/b/guests/pos/spec.json": true, "guest-renamed": true,
		account.Secret: false, "hunter2": false, "$6$": false, "pin-4711": false, "the-backup-key": false, "PRIVATE KEY": false,
	} {
		if strings.Contains(string(archive), text) != wanted {
			t.Errorf("the archive has %q: %t", text, !wanted)
		}
	}

	// A former name must not select the renamed guest.
	s.expect(0, "snapshot create pos first")
	s.expect(0, "vm rename pos archive")
	s.expect(3, "snapshot rm pos first")
	s.expect(0, "backup ls", "archive")
	s.expect(0, "vm create pos --protection none --memory 16M --disk 8M")
	s.expect(3, "backup restore pos --discard-current")

	// A removed guest is known by its last name, not by that in its backups.
	s.expect(0, "vm rm archive")
	s.expect(3, "backup restore pos")
	s.expect(0, "snapshot ls archive", "first")
	s.expect(0, "backup restore archive")
	s.expect(0, "vm show archive")

	s.must(os.Remove(filepath.Join(s.A.StateDir(), "console.key")))
	s.expect(6, "--remote shop vm rm pos", "has changed")
	s.expect(6, "remote add shop "+s.A.Addr+" --replace", "--fingerprint")
	s.expect(0, "status --all-remotes", "ERROR", "has changed")

	s.must(s.A.PowerCut(t.Context()))
	s.expect(0, "--remote shop vm ls", "pos")
	s.expect(5, "--remote shop node maintenance on", "node a")
}

const (
	hostsFile = `kind: pool
name: fast
location: dir:DESK/fast/
---
kind: device
name: scale
on: {a: "serial:DESK/scale-a", b: "serial:DESK/scale-b"}
---
kind: backup-target
name: nas
url: dir:DESK/nas
key_file: ../key
---
kind: backup-schedule
target: nas
vm: till
schedule: weekly
keep: {weekly: 4}
`
	tillFile = `name: till
state: running
memory: 32M
cpu: auto
labels: {version: 1.10}
disks: [{size: 16M, pool: fast}]
nics: [{bridge: br0}]
devices: [{name: scale, required: true}]
cloud_init: {user: anna, password: hunter2-hunter2}
protection: {level: resume, durable: false}
`
)

func TestApply(t *testing.T) {
	s := newSite(t)
	s.plug("scale-a")
	s.plug("scale-b")
	for name, content := range map[string]string{
		"fast/.keep":           "",
		"nas/lost+found/.keep": "",
		"key":                  "a key\n",
		"site/hosts.yaml":      hostsFile,
		"site/till.yaml":       tillFile,
	} {
		s.write(name, content)
	}
	s.write("own.raw", strings.Repeat("\x00", 1<<20))
	for i := range 10 {
		s.write(fmt.Sprint("good/", i, ".yml"), fmt.Sprint("memory: 16M\nname: g", i))
	}
	for mistake, message := range map[string]string{
		"name: x\n---\nname: y\nmemroy: 1G":                             "line 4",
		"name: x\nmemory: 1M":                                           "less than 16M",
		"name: x\nnics: [{bridge: br9}]":                                "br9",
		"name: x\ndisks: [{image: /absent.qcow2}]":                      "absent.qcow2",
		"name: x\ndisks: [{size: 1G, pool: slow}]":                      `no pool is named "slow"`,
		"name: x\ndevices: [{name: scale}]":                             "belongs to guest till",
		"kind: backup-target\nname: x\nurl: dir:/absent\nkey_file: key": "no directory",
		"name: till": "is also in",
		"name: x\ndisks: [{path: DESK/own.raw, format: raw}]\n---\n" +
			"name: y\ndisks: [{path: DESK/own.raw, format: raw}]": "has the disk",
		"name: x\nstate: running\nnics: [{type: user, forward: ['tcp:127.0.0.1:2222:22']}]\n---\n" +
			"name: y\nstate: running\nnics: [{type: user, forward: ['tcp:0.0.0.0:2222:22']}]": "runs with that port",
		"kind: device\nname: d\nlocation: 'usb:dead:beef'\nforce: true\n---\n" +
			"name: x\nstate: running\ndevices: [{name: d, required: true}]": "without its required device d",
		"kind: device\nname: x\non: {b: 'usb:dead:beef'}":        "not plugged in",
		"kind: pool\nname: x\nlocation: dir:/absent":             "no such file",
		"kind: backup-schedule\ntarget: nas\nschedule: sometime": "sometime",
	} {
		s.write("bad.yaml", mistake)
		s.expect(2, "apply -f site -f good -f bad.yaml", "bad.yaml", message, "nothing was changed")
	}
	s.expect(0, "apply -f site --dry-run", "create pool fast on b", "create guest till", "labels.version: 1.10", "!hunter2")
	s.expect(0, "vm ls", "no guests")
	s.expect(0, "pool ls", "!fast")

	s.expect(0, "apply -f site", "create device scale", "create backup-schedule nas/till", "start guest till")
	s.expect(0, "apply -f site", "nothing to change", "!warning")
	before := s.awaitGuest(s.A, "till", lab.ReplicaSynced)

	s.write("site/till.yaml", strings.NewReplacer("32M", "48M", "1.10", "1.11", "16M, pool: fast}", "24M}, {size: 8M}").Replace(tillFile))
	s.expect(0, "apply -f site", "1.10 -> 1.11", "needs-restart guest till", "memory: 32MiB -> 48MiB", "disks.disk0.size: 16MiB -> 24MiB", "disks.disk1")
	s.expect(0, "apply -f site", "needs-restart", "!update")
	if v := s.awaitGuest(s.A, "till", lab.ReplicaSynced); v.PID != before.PID || v.Labels["version"] != "1.11" || len(v.Disks) != 2 {
		t.Errorf("after the live changes: %+v", v)
	}
	s.expect(0, "apply -f site --restart --timeout 1s", "restart guest till")
	s.awaitGuest(s.A, "till", lab.ReplicaSynced)

	s.write("less.yaml", "name: till\nmemory: 900G")
	s.expect(2, "apply -f less.yaml --restart", "nothing was changed")

	s.write("less.yaml", "name: till\ndisks: []\nnics: []\ndevices: []")
	s.expect(0, "apply -f less.yaml", "nothing to change", "it keeps disk disk0")

	for mistake, message := range map[string]string{
		"disks: [{size: 1G}]": "needs its name", "state: absent\nuuid: 11111111-1111-4111-8111-111111111111": "another uuid",
	} {
		s.write("less.yaml", "name: till\n"+mistake)
		s.expect(2, "apply -f less.yaml", message)
	}

	// Guests outside the files count too.
	const other = " --memory 16M --after till --ip 10.9.0.5/24 --nic bridge=br0"
	s.expect(0, "vm create other"+other+",mac=52:54:00:00:09:05")
	s.expect(0, "vm create twin --force"+other, "which guest other")
	for mistake, message := range map[string]string{
		"name: x\nnics: [{bridge: br0, mac: '52:54:00:00:09:05'}]": "which guest other", "name: till\nrecovery: {after: [other]}": "wait for each other",
	} {
		s.write("less.yaml", mistake)
		s.expect(2, "apply -f good -f less.yaml", message, "nothing was changed")
	}
	s.write("less.yaml", "name: x\nnics: [{bridge: br0}]\ncloud_init: {ip: [10.9.0.5/24]}")
	s.expect(2, "apply -f less.yaml --dry-run", "10.9.0.5, which guest")
	s.write("less.yaml", "name: other\nstate: absent\n---\nname: twin\nstate: absent")
	s.expect(0, "apply -f less.yaml")

	s.must(s.A.PowerCut(t.Context()))
	onB := " --socket " + s.B.APISocket()
	s.awaitGuest(s.B, "till", lab.GuestInState("running"))
	s.expect(0, "apply -f site"+onB, "nothing to change")
	texts := map[string]bool{}
	s.must(lab.Eventually(t.Context(), time.Minute, func() error {
		texts[regexp.MustCompile(`a has been unreachable for \S+`).FindString(s.expect(0, "status"+onB))] = true
		if delete(texts, ""); len(texts) < 2 {
			return fmt.Errorf("the alarm's text is stale: %v", texts)
		}
		return nil
	}))
	s.must(s.A.PowerOn(t.Context()))
	s.awaitGuest(s.B, "till", lab.ReplicaSynced)

	s.write("gone.yaml", "name: till\nstate: absent\n---\nkind: device\nname: scale\nstate: absent")
	s.expect(2, "apply -f gone.yaml", "it is running")
	s.expect(0, "vm kill --label version=1.11", "till is stopped on b")
	s.expect(0, "apply -f gone.yaml", "remove guest till", "remove device scale")
	s.expect(0, "apply -f gone.yaml", "nothing to change")
}

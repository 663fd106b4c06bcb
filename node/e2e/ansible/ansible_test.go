//go:build long

package ansible

import (
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/e2e/lab"
)

// TestPlaybook checks that a playbook creates a cluster, its witness and a protected guest, and
// then reconfigures the guest. Every play must be idempotent: a second run changes nothing,
// according to both Ansible and the agents' events.
func TestPlaybook(t *testing.T) {
	ctx, dir, must := t.Context(), t.TempDir(), func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	root, err := filepath.Abs("../../..")
	must(err)
	binary, files, err := lab.BuildVmctlAndGuest(ctx, root, dir)
	must(err)
	l, err := lab.New(ctx, binary, t.Logf)
	must(err)
	defer l.Close()
	must(errors.Join(l.A.PowerOn(ctx), l.B.PowerOn(ctx), l.Witness.PowerOn(ctx)))

	type object = map[string]any
	inventory, err := json.Marshal(object{"all": object{
		"hosts":    object{"w": nil},
		"children": object{"nodes": object{"hosts": object{"a": object{"vmctl_socket": l.A.APISocket()}, "b": object{"vmctl_socket": l.B.APISocket()}}}},
		"vars": object{
			"ansible_connection": "local", "ansible_python_interpreter": "/usr/bin/python3", "ansible_pipelining": true,
			"vmctl_cluster": "shop", "vmctl_witness": "w", "vmctl_witness_address": l.Witness.Addr + ":7441", "vmctl_witness_state_dir": l.Witness.Dir(),
			"kernel": files.Kernel, "initrd": files.Initrd, "image": files.Disk, "line": lab.GuestKernelCmdline(),
		},
	}})
	must(errors.Join(err, os.WriteFile(filepath.Join(dir, "hosts.json"), inventory, 0o600)))
	run := func(program string, args ...string) (string, error) {
		cmd := exec.CommandContext(ctx, program, args...)
		cmd.Env = append(os.Environ(), "HOME="+dir, "PATH="+dir+":"+os.Getenv("PATH"), "LC_ALL=C.UTF-8", "ANSIBLE_REMOTE_TMP="+dir, "ANSIBLE_INVENTORY="+filepath.Join(dir, "hosts.json"))
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	for _, line := range [][]string{{"ansible-galaxy", "collection", "install", "--offline", filepath.Join(root, "packaging/ansible")}, {"ansible-doc", "vmctl.hosts.guest", "vmctl.hosts.cluster"}} {
		if out, err := run(line[0], line[1:]...); err != nil {
			t.Fatalf("%s: %v\n%s", line[0], err, out)
		}
	}
	// changeEvents returns the kinds of the events that record user-initiated changes.
	changeEvents := func() (kinds []string) {
		for _, h := range []*lab.Host{l.A, l.B} {
			must(h.API().Events(ctx, api.EventFilter{}, func(e api.Event) error {
				if regexp.MustCompile(`^(cluster-|witness-added|disk-resized|guest-(created|changed|started|stopped|removed))`).MatchString(e.Kind) {
					kinds = append(kinds, e.Kind)
				}
				return nil
			}))
		}
		return kinds
	}
	play := func(wantChanged, wantEvents bool, args ...string) {
		t.Helper()
		before := changeEvents()
		out, err := run("ansible-playbook", append(args, "testdata/site.yml", "-v")...)
		if err != nil || regexp.MustCompile(`changed=[1-9]`).MatchString(out) != wantChanged || reflect.DeepEqual(before, changeEvents()) == wantEvents || regexp.MustCompile(`vmctl-[\w-]{30}`).MatchString(out) {
			t.Fatalf("%q: %v; events %q after %q\n%s", args, err, changeEvents(), before, out)
		}
		t.Logf("%q: %q", args, regexp.MustCompile(`ok=\d+ +changed=\d+`).FindAllString(out, -1))
	}
	twice := func(args ...string) {
		t.Helper()
		play(true, true, args...)
		play(false, false, args...)
	}
	play(true, false, "--check")
	twice()
	first, err := l.A.WaitForGuestState(ctx, 2*time.Minute, lab.ReplicaSynced)
	must(err)
	_, err = l.WaitForGuestResponse(ctx, 2*time.Minute)
	must(err)
	if status, err := l.B.API().Status(ctx); err != nil || len(status.Cluster.Members) != 2 || status.Cluster.Witness == nil {
		t.Fatalf("%+v, %v", status.Cluster, err)
	}

	_, err = l.A.RunVmctl(ctx, "migrate", lab.GuestName) // the play always talks to host a, whichever node owns the guest
	must(err)
	twice("-t", "guest", "-e", `{"pinned": true}`)
	twice("-t", "guest", "-e", `{"state": "stopped", "memory": "160M", "more": [{"size": "2M"}]}`)
	twice("-t", "guest", "-e", `{"state": "stopped", "memory": "160M", "more": [{"size": "4M"}]}`)
	if v, err := l.B.GetTestGuest(ctx); err != nil || v.UUID != first.UUID || v.Owner != "b" || v.Run || v.Memory != "160MiB" || len(v.Disks) != 2 {
		t.Errorf("%+v, %v", v, err)
	}
	if out, err := run("ansible-playbook", "testdata/site.yml", "-e", "vmctl_cluster=other"); err == nil || !strings.Contains(out, "it is one of shop") {
		t.Errorf("another cluster: %v\n%s", err, out)
	}
	twice("-t", "guest", "-e", "state=absent")
}

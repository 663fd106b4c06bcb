//go:build long

package container

import (
	"errors"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"vmctl/packaging/lab"
	"vmctl/packaging/lab/container"
	packages "vmctl/packaging/package"
)

// TestQuickStart follows the README on three bare hosts: it pastes what vmctl prints, and edits no file. Package cloud
// covers the last command, the login.
func TestQuickStart(t *testing.T) {
	must := func(err error) {
		if t.Helper(); err != nil {
			t.Fatal(err)
		}
	}
	ctx := t.Context()
	root, _ := filepath.Abs("../../..")
	options := packages.BuildOptions{ModuleRoot: root, Version: "0.2.0", OutputDir: t.TempDir()}
	full, err := packages.Build(ctx, options)
	small, witnessErr := packages.BuildWitness(ctx, options, "amd64")
	tree, treeErr := container.BuildQEMUHostRootFS(ctx, filepath.Join(root, ".cache", "systemd"), container.Debian12)
	must(errors.Join(err, witnessErr, treeErr))
	l, err := lab.New(ctx, "", t.Logf)
	must(err)
	t.Cleanup(func() { must(l.Close()) })
	install := func(on *lab.Host, deb string) (service, string) {
		h := &container.Host{Host: on, RootFS: tree}
		must(h.BootBare(ctx))
		out, err := h.InstallPackage(ctx, deb)
		must(err)
		return service{t, h}, out
	}
	printedCommand := regexp.MustCompile(`vmctl .* --token \S+`).FindString

	a, _ := install(l.A, full.Deb)
	b, _ := install(l.B, full.Deb)
	w, invitation := install(l.Witness, small.Deb)
	b.run(printedCommand(a.run("vmctl cluster init shop")))
	a.run(printedCommand(invitation))
	a.run("vmctl vm create web --memory 32M --disk 16M --nic bridge=br0 --protection resume --start")
	isProtected := func() bool { return strings.HasPrefix(b.run("vmctl status"), "PROTECTED") }
	a.waitUntil("the guest is protected", isProtected)

	a.run("systemctl is-enabled vmctl; systemctl restart vmctl")
	b.run("systemctl is-enabled vmctl; systemctl restart vmctl")
	w.run("dpkg -i /root/vmctl.deb; systemctl is-enabled vmctl-witness")
	a.waitUntil("the restarted agents listen again", isProtected)
	w.run("dpkg -r vmctl-witness; test -e /var/lib/vmctl-witness/witness.db; ! systemctl is-active vmctl-witness")
}

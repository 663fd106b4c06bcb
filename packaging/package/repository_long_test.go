//go:build long

package packages

import (
	"errors"
	"os/exec"
	"testing"
)

func TestLintianFindsNoError(t *testing.T) {
	root, err := FindModuleRoot()
	witness, buildErr := BuildWitness(t.Context(), BuildOptions{ModuleRoot: root, OutputDir: t.TempDir()}, "amd64")
	if err := errors.Join(err, buildErr); err != nil {
		t.Fatal(err)
	}
	t.Log(run(t, "lintian", "--allow-root", "--fail-on", "error", "--tag-display-limit", "0", sharedBuild(t).Deb, witness.Deb))
}

// The clients have their own state, and only this repository.
func TestSignedRepository(t *testing.T) {
	built, dir := sharedBuild(t), t.TempDir()
	t.Setenv("GNUPGHOME", t.TempDir())
	t.Cleanup(func() { _ = exec.Command("gpgconf", "--kill", "all").Run() })
	run(t, "gpg", "--batch", "--passphrase", "", "--quick-generate-key", "Shop", "rsa2048", "sign", "never")
	for range 2 {
		run(t, "./repository.sh", dir+"/served", "Shop", built.Deb, built.RPM)
	}
	for index, fetch := range map[string]string{
		"deb/InRelease": `echo "deb [signed-by=$0/vmctl.asc] file:$0/deb ./" >list
			apt="apt-get -o Dir::Etc::SourceList=$PWD/list -o Dir::Etc::SourceParts=- -o Dir::State::Lists=$PWD/lists -o Dir::Cache=$PWD -o APT::Sandbox::User=root"
			mkdir lists && $apt update && $apt download vmctl`,
		"rpm/repodata/repomd.xml": `dnf -y --installroot $PWD --releasever 9 --repofrompath v,$0/rpm --repo v --setopt v.repo_gpgcheck=1 \
			--setopt v.gpgkey=file://$0/vmctl.asc --setopt v.skip_if_unavailable=0 list vmctl
			rpmkeys --dbpath $PWD --import $0/vmctl.asc && rpmkeys --dbpath $PWD --checksig $0/rpm/*.rpm | grep 'signatures OK'`,
	} {
		for _, isIntact := range []bool{true, false} {
			client := exec.Command("bash", "-ec", fetch, dir+"/served")
			client.Dir = t.TempDir()
			if out, err := client.CombinedOutput(); (err == nil) != isIntact {
				t.Errorf("%s, intact %t: %v: %s", index, isIntact, err, out)
			}
			run(t, "sed", "-i", "s/Origin: /&x/; s/<revision>/&1/", dir+"/served/"+index)
		}
	}
}

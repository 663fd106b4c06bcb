package doctor

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
)

func TestSwtpmProfile(t *testing.T) {
	packaged, err := os.ReadFile("../../packaging/package/files/swtpm.apparmor")
	if err != nil {
		t.Fatal(err)
	}
	const enforced, include = "man (enforce)\nswtpm (enforce)\n", `include if exists "` + swtpmRules + `"`
	for name, c := range map[string]struct {
		profiles, site, rules string
		want                  Grade
	}{
		"no AppArmor":          {"", "", "", GradeOK},
		"complain mode":        {"swtpm (complain)\n", "", "", GradeOK},
		"no rules":             {enforced, "", string(packaged), GradeWarning},
		"included":             {enforced, include, string(packaged), GradeOK},
		"commented out":        {enforced, "# " + include, string(packaged), GradeWarning},
		"included but missing": {enforced, include, "", GradeWarning},
		"copied":               {enforced, string(packaged), "", GradeOK},
	} {
		root := t.TempDir()
		for path, text := range map[string]string{"/sys/kernel/security/apparmor/profiles": c.profiles, swtpmSiteRules: c.site, swtpmRules: c.rules} {
			if err := errors.Join(os.MkdirAll(filepath.Dir(root+path), 0o755), os.WriteFile(root+path, []byte(text), 0o644)); err != nil {
				t.Fatal(err)
			}
		}
		if got := checkSwtpmProfile(root); got.Grade != c.want {
			t.Errorf("%s: %+v", name, got)
		}
	}
}

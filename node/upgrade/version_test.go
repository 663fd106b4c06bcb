package upgrade

import (
	"strings"
	"testing"
)

func TestStages(t *testing.T) {
	for _, c := range [][3]string{ // running, target, and the stages, or none if it is refused
		{"0.4.0 0.4.0", "0.4.1", "0.4.1"},
		{"0.9.3 0.8.0", "0.11.2", "0.9.* 0.10.* 0.11.2"},
		{"0.4.0 0.5.0 0.4.1", "", "0.5.0"},
		{"0.5.0-rc2", "0.5.0-rc10", "0.5.0-rc10"},
		{"0.3.0+dev.20270101.gabc", "0.4.0", "0.4.0"},
		// Release 0.4.0 reports 0.3.0+dev unless its builder gave a version. That may cost a stage, but never skips one.
		{"0.3.0+dev 0.4.0 0.4.0+dev.20270103.gabc", "", "0.4.0+dev.20270103.gabc"},
		{"0.3.0+dev.20270102.gabc", "0.5.0", "0.4.* 0.5.0"},
		{"0.9.0", "1.0.1", "1.0.1"},
		{"0.9.0", "1.1.0", ""},
		{"0.4.0 0.5.1", "0.5.0", ""},
		{"0.5.0", "0.5.0-rc1", ""},
		{"0.4.0+dev.20270101.gabc", "0.4.0", ""},
		{"abcdef", "0.4.0", ""},
		{"0.4.0", "latest", ""},
	} {
		if got, err := Stages(strings.Fields(c[0]), c[1]); strings.Join(got, " ") != c[2] || (err != nil) != (c[2] == "") {
			t.Errorf("%q: got %q, %v", c, got, err)
		}
	}
	if !HasReached("0.5.0", "0.5.*") || HasReached("0.4.9", "0.5.*") || HasPassed("0.5.2", "0.5.*") || !HasPassed("0.6.0", "0.5.*") {
		t.Error("a pattern does not stand for its release")
	}
}

// A version becomes an argument of the package manager.
func FuzzNormalizeVersion(f *testing.F) {
	for _, seed := range []string{"v1.2.3", "1.2.3~rc1", "0.3.0+dev.1.gab.dirty", "1.2.*", "1.2.3\n", "-y"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if v, err := NormalizeVersion(text); err == nil && (!HasReached(v, v) || strings.ContainsAny(v, " \n*?[$/%~") || v[0] < '0' || v[0] > '9') {
			t.Errorf("%q becomes %q", text, v)
		}
	})
}

func TestReleasesAhead(t *testing.T) {
	for _, test := range []struct {
		running, to string
		want        int
	}{
		{"0.6.0", "", 0}, {"0.6.0", "0.6.3", 0}, {"0.5.0+dev", "0.6.0", 0}, {"0.6.0", "0.5.0", 0},
		{"0.6.2", "0.7.0-rc1", 1}, {"0.6.0", "0.6.0+dev", 1}, {"0.9.0", "1.0.0", 1}, {"0.6.0", "0.8.0", 2},
	} {
		got := ReleasesAhead(test.running, test.to)
		if got != test.want {
			t.Errorf("%+v: got %d", test, got)
		}
	}
}

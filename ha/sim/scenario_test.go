package sim

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"vmctl/ha/golden"
)

// scenarioDirs returns the scenario directories, sorted by name.
func scenarioDirs(t *testing.T) []string {
	t.Helper()
	found, err := filepath.Glob("testdata/*/script")
	if err != nil {
		t.Fatal(err)
	}
	for i, path := range found {
		found[i] = filepath.Dir(path)
	}
	return found
}

// TestScenario runs every scenario in testdata and compares its log with the golden log. With -v it
// prints the log, and with -update it rewrites it; the script's expectations must hold either way.
// A simulation has one goroutine, so under the race detector only one scenario in eight runs. `make
// sim` runs all of them, twice.
func TestScenario(t *testing.T) {
	step := 1
	if underRace {
		step = 8
	}
	for i, dir := range scenarioDirs(t) {
		if i%step != 0 {
			continue
		}
		t.Run(filepath.Base(dir), func(t *testing.T) {
			t.Parallel()
			s, err := LoadScenario(dir)
			if err != nil {
				t.Fatal(err)
			}
			log, err := s.Play()
			t.Logf("%s\n%s", strings.TrimSpace(s.Readme), log)
			if err != nil {
				t.Fatal(err)
			}
			if golden.IsUpdateFlagSet() {
				golden.WriteFile(t, filepath.Join(dir, "log"), log)
				return
			}
			if log != s.Log {
				t.Errorf("the decisions differ from %s/log at line %d; review them, then regenerate the log with -update", dir, firstDifferingLine(log, s.Log))
			}
			if again, _ := s.Play(); again != log {
				t.Errorf("two runs of one script differ at line %d", firstDifferingLine(log, again))
			}
		})
	}
}

func firstDifferingLine(a, b string) int {
	left, right := strings.Split(a, "\n"), strings.Split(b, "\n")
	for i := range left {
		if i == len(right) || left[i] != right[i] {
			return i + 1
		}
	}
	return len(left)
}

// TestScenarioFolders checks that there are enough scenarios, that each is well formed, and that
// testdata contains nothing else.
func TestScenarioFolders(t *testing.T) {
	entries, err := os.ReadDir("testdata")
	if err != nil {
		t.Fatal(err)
	}
	all, two := 0, 0
	name := regexp.MustCompile(`^[a-z0-9]+(-[a-z0-9]+)*$`)
	for _, e := range entries {
		if e.Name() == "README.md" {
			continue
		}
		if !name.MatchString(e.Name()) {
			t.Errorf("testdata/%s: a directory name may contain only lower-case letters, digits and hyphens", e.Name())
		}
		s, err := LoadScenario(filepath.Join("testdata", e.Name()))
		if err != nil {
			t.Error(err)
			continue
		}
		if s.Log == "" {
			t.Errorf("testdata/%s has no log: run it with -update and review the log", e.Name())
		}
		all++
		if s.InvolvesBothNodes() {
			two++
		}
	}
	t.Logf("%d scenarios, %d of them with both nodes", all, two)
	if all < 60 || two < 40 {
		t.Errorf("%d scenarios, %d with both nodes; want at least 60 and 40", all, two)
	}
}

// TestScenarioVerbsAreDescribed checks that testdata/README.md documents every verb of the script
// language.
func TestScenarioVerbsAreDescribed(t *testing.T) {
	data, err := os.ReadFile("testdata/README.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, v := range verbs() {
		if !strings.Contains(string(data), "`"+v.pattern+"`") {
			t.Errorf("testdata/README.md does not describe `%s`: %s", v.pattern, v.help)
		}
		if (v.do == nil) == (v.check == nil) {
			t.Errorf("%q must either do or check something", v.pattern)
		}
	}
}

// TestScenarioErrors checks that a malformed script is refused, with its line number.
func TestScenarioErrors(t *testing.T) {
	for name, test := range map[string]struct{ script, want string }{
		"unknown verb":        {"guest g0 on node-a\n\n1s node-a explode\n", `script:3: "1s node-a explode": unknown verb`},
		"unknown host":        {"guest g0 on node-a\n1s node-c power off\n", "script:2:"},
		"unknown guest":       {"guest g0 on node-a\n1s user stop g1\n", `"g1" is not a valid guest`},
		"unknown alarm":       {"guest g0 on node-a\n1s expect no noise\n", "script:2:"},
		"extra argument":      {"guest g0 on node-a\n1s node-a power off now\n", `unexpected argument "now"`},
		"missing argument":    {"guest g0 on node-a\n1s link node-a\n", "HOST is missing"},
		"time goes backwards": {"guest g0 on node-a\n2s switch off\n1s switch on\nexpect no alarm", "script:3:"},
		"no time":             {"guest g0 on node-a\n2s switch off\nswitch on\n", "the event needs a time"},
		"no guest":            {"2s expect no alarm\n", "no guest"},
		"no expectation":      {"guest g0 on node-a\n2s switch off\n", "must end with an expectation"},
		"bad setting":         {"gust g0 on node-a\n", "script:1:"},
		"bad policy":          {"guest g0 on node-a action wait\n", `"wait" is not one of`},
		"bad mode":            {"mode fence\n", "script:1:"},
		"bad level":           {"guest g0 on node-a\n1s user level g0 high\n", `"high" is not a valid level`},
		"empty script":        {"", "no guest"},
	} {
		t.Run(name, func(t *testing.T) {
			err := (&Scenario{}).parse(test.script)
			if err == nil || !strings.Contains(err.Error(), test.want) {
				t.Errorf("got %v, want an error that contains %q", err, test.want)
			}
		})
	}
}

// TestScenarioExpectationsFail checks that every expectation can fail. Each line is false either in
// a healthy cluster or after a fault.
func TestScenarioExpectationsFail(t *testing.T) {
	const healthy = "guest g0 on node-a\n5s "
	const faulty = "mode none\nguest g0 on node-a\n1s link node-a node-b cut\n5s node-a power off\n" +
		"9s user promote g0 on node-b confirm-peer-off accept-outdated\n12s "
	tested := []string{}
	for _, test := range []struct{ before, line string }{
		{healthy, "expect g0 runs on node-b"}, {healthy, "expect g0 runs nowhere"}, {healthy, "expect g0 frozen on node-a"},
		{healthy + "node-a power off\n6s ", "expect g0 runs somewhere"},
		{healthy, "expect owner of g0 is node-b"}, {healthy, "expect epoch of g0 is 2"}, {healthy, "expect g0 outdated"},
		{healthy, "expect g0 removed"}, {healthy, "expect g0 lost writes"}, {healthy, "expect alarm peer-lost on node-a"},
		{faulty, "expect g0 in sync"}, {faulty, "expect g0 lost nothing"}, {faulty, "expect g0 never down"},
		{faulty, "expect g0 down at most 1s"}, {faulty, "expect no alarm"}, {faulty, "expect no alarm on node-b"},
	} {
		s := &Scenario{}
		if err := s.parse(test.before + test.line); err != nil {
			t.Fatal(err)
		}
		if _, err := s.Play(); err == nil || !strings.Contains(err.Error(), test.line+": but ") {
			t.Errorf("%s: got %v", test.line, err)
		}
		tested = append(tested, s.events[len(s.events)-1].verb.pattern)
	}
	for _, v := range expectations {
		if !slices.Contains(tested, v.pattern) {
			t.Errorf("no test case shows that %q can fail", v.pattern)
		}
	}
}

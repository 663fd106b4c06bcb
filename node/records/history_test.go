package records

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"vmctl/store/seedtest"
)

const year = 365 * 24 * time.Hour

var noon = time.Date(2026, 6, 1, 12, 0, 0, 0, time.UTC)

func by(node string) Author { return Author{Node: node, Writer: node} }

func headValues(s Setting) (values []string) {
	for _, head := range s.history().Heads {
		values = append(values, string(head.Value))
	}
	return values
}

// TestHeadsAreTheUnreplacedChanges compares random changes and merges, on hosts whose clocks jump by years, with sets of known changes.
func TestHeadsAreTheUnreplacedChanges(t *testing.T) {
	random := seedtest.NewRand()
	for range 200 {
		var copies [4]Setting
		var known, replaced [4]map[string]bool
		for i := range copies {
			copies[i], known[i], replaced[i] = Setting{Changed: noon, Value: []byte("0")}, map[string]bool{"0": true}, map[string]bool{}
		}
		for step := 1; step < 40; step++ {
			i, j := random.IntN(4), random.IntN(4)
			before := copies[i]
			if i == j {
				maps.Copy(replaced[i], known[i])
				known[i][fmt.Sprint(step)] = true
				copies[i] = before.Next(by(fmt.Sprint(i)), fmt.Append(nil, step), noon.Add(time.Duration(random.IntN(41)-20)*year))
			} else {
				maps.Copy(known[i], known[j])
				maps.Copy(replaced[i], replaced[j])
				copies[i], _ = before.Merge("device/x", copies[j])
				back, _ := copies[j].Merge("device/x", before)
				if !slices.Equal(headValues(back), headValues(copies[i])) || !back.Changed.Equal(copies[i].Changed) {
					t.Fatalf("the order of a merge matters: %+v and %+v", back, copies[i])
				}
				if _, isChanged := copies[i].Merge("device/x", copies[j]); isChanged {
					t.Fatal("a repeated merge has an effect")
				}
			}
			want := slices.DeleteFunc(slices.Sorted(maps.Keys(known[i])), func(value string) bool { return replaced[i][value] })
			if got := slices.Sorted(slices.Values(headValues(copies[i]))); !slices.Equal(got, want) {
				t.Fatalf("step %d: the heads are %q, want %q", step, got, want)
			}
			if string(before.Value) != string(copies[i].Value) && !copies[i].Changed.After(before.Changed) {
				t.Fatalf("step %d: release 0.3.0 would not take the new value", step)
			}
		}
	}
}

func TestClocksDoNotChooseTheVersionInForce(t *testing.T) {
	for _, tc := range []struct{ key, onA, onB, want string }{
		{"device/x", "one", "two", "one"},
		{"place/nas", "", "two", "two"},
		{"account/eve", "one", "", ""},
		{"sso/provider", "one", "", ""},
	} {
		for _, skew := range []time.Duration{-10 * year, 10 * year} {
			a, b := Setting{}.Next(by("a"), []byte(tc.onA), noon), Setting{}.Next(by("b"), []byte(tc.onB), noon.Add(skew))
			merged, _ := a.Merge(tc.key, b)
			if string(merged.Value) != tc.want || len(merged.Conflict()) != 2 {
				t.Errorf("%s with a skew of %v: %q is in force among %q, want %q", tc.key, skew, merged.Value, headValues(merged), tc.want)
			}
			if resolved, _ := merged.Merge(tc.key, merged.Next(by("c"), []byte("three"), noon.Add(-20*year))); string(resolved.Value) != "three" ||
				resolved.Conflict() != nil {
				t.Errorf("%s: a later change leaves %q", tc.key, headValues(resolved))
			}
		}
	}
}

func TestEqualPlansAreNoConflict(t *testing.T) {
	plan := func(node, schedule string, since time.Time) Setting {
		return Setting{}.Next(by(node), BackupCatalogEntry{Plan: &BackupPlan{Target: "nas", Schedule: schedule, Since: since}}.AsSetting().Value, since)
	}
	for schedule, heads := range map[string]int{"daily": 0, "weekly": 2} {
		if merged, _ := plan("a", "daily", noon).Merge("plan/nas/", plan("b", schedule, noon.Add(time.Hour))); len(merged.Conflict()) != heads {
			t.Errorf("daily and %s: %d versions conflict, want %d", schedule, len(merged.Conflict()), heads)
		}
	}
}

// TestSettingsPassThroughTheRelease covers a node that drops the history, and orders changes by their stamps.
func TestSettingsPassThroughTheRelease(t *testing.T) {
	first := Setting{}.Next(by("a"), []byte("first"), noon)
	relayed := Setting{Changed: first.Changed, Value: first.Value}
	if _, isChanged := first.Merge("device/x", relayed); isChanged {
		t.Error("a relayed copy replaces the original")
	}
	changedThere := Setting{Changed: noon.Add(time.Second), Value: []byte("there")}
	for want, next := range map[string]Setting{
		"there": changedThere, "on the relayed": relayed.Next(by("b"), []byte("on the relayed"), noon.Add(-year)),
		"on the changed": changedThere.Next(by("b"), []byte("on the changed"), noon.Add(-year)),
	} {
		if merged, _ := first.Merge("device/x", next); !slices.Equal(headValues(merged), []string{want}) {
			t.Errorf("the heads are %q, want %q", headValues(merged), want)
		}
	}
}

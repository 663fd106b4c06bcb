package cli

import (
	"bytes"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"vmctl/node/api"
)

// TestSnapshotTree checks that a linear chain of snapshots stays in one column and that side
// branches are indented.
func TestSnapshotTree(t *testing.T) {
	list := []api.Snapshot{
		{Name: "a", ID: "A"}, {Name: "b", ID: "B", Parent: "a", ParentID: "A"}, {Name: "c", ID: "C", Parent: "b", ParentID: "B"},
		{Name: "try", ID: "T", Parent: "b", ParentID: "B"}, {Name: "d", ID: "D", Parent: "c", ParentID: "C", Current: true}, {Name: "other", ID: "O"},
		{Name: "twice", ID: "1", Parent: "other", ParentID: "O"}, {Name: "twice", ID: "2", Parent: "twice", ParentID: "1"},
		{Name: "twice", ID: "3", Parent: "twice", ParentID: "2"},
	}
	var out bytes.Buffer
	w := tabwriter.NewWriter(&out, 0, 4, 1, ' ', 0)
	printSnapshotTree(w, list, noParent, "")
	if err := w.Flush(); err != nil {
		t.Fatal(err)
	}
	var names []string
	for line := range strings.Lines(out.String()) {
		name, _, _ := strings.Cut(line[1:], time.Time{}.Local().Format(time.DateOnly))
		names = append(names, strings.TrimRight(name, " "))
	}
	if got, want := strings.Join(names, "|"), "a|b|  c|  d *|try|other|twice|twice|twice"; got != want {
		t.Errorf("%s\n%s, not %s", &out, got, want)
	}
}

// TestDescriptionIsSanitized checks that control characters in descriptions and errors are
// replaced, because a backup or export may come from another site.
func TestDescriptionIsSanitized(t *testing.T) {
	const text, want = "Käse\x1b[2J\u009b0m\r\nweb\tforged", "Käse\ufffd[2J\ufffd0m web forged"
	for line, answer := range map[string]any{
		"snapshot ls":           []api.Snapshot{{VM: "web", Name: "one", Description: text}},
		"snapshot show web one": api.Snapshot{VM: "web", Name: "one", Description: text},
		"backup ls":             api.BackupList{Backups: []api.Backup{{VM: "web", ID: "4KQX7ZPA", Description: text}}},
	} {
		startFakeAgent(t, answer)
		if code, stdout, stderr := run("", strings.Fields(line)...); code != 0 || !strings.Contains(stdout, want) {
			t.Errorf("%s: exit code %d, %q %s", line, code, stdout, stderr)
		}
	}
	a := startFakeAgent(t, map[string]any{"error": map[string]string{"code": "usage", "message": "no \x1b[2J", "hint": "\a"}})
	a.status = 400
	if _, _, stderr := run("", "snapshot", "ls"); stderr != "vmctl: no \ufffd[2J\n  \ufffd\n" {
		t.Errorf("the error output is %q", stderr)
	}
}

//go:build long

package node_test

import (
	"slices"
	"strings"
	"testing"

	"vmctl/node"
)

// TestInvalidConfigFallsBack checks that an agent with an invalid config file starts with its last
// working settings, and that the alarm names the file, line and key.
func TestInvalidConfigFallsBack(t *testing.T) {
	t.Parallel()
	w := newConfigFileAgent(t)
	good := "name: a\nlisten: " + w.config.Listen.First() + "\n"
	w.write(t, good)
	first := w.run(t)
	if _, err := first.Init(t.Context(), "shop"); err != nil { // only a cluster member refuses a change of its name
		t.Fatal(err)
	}
	first.stop()
	for text, wantText := range map[string]string{
		"name: a\nlissten: 127.0.0.1:1\n": w.path + `: line 2: unknown field "lissten" of the settings; did you mean "listen"?`,
		"name: a\nram-dir: /proc/x\n":     "--ram-dir /proc/x is on",
		"name: b\n":                       "belongs to node a",
		"name: a\naccel: fast\n":          `--accel "fast"`,
		"name: a\nguest-memory: 900T\n":   `--guest-memory "900T"`,
		"name: [\n":                       "line 1",
	} {
		w.write(t, text)
		if err := node.CheckConfigFile(w.path, w.complete); text != "name: b\n" && (err == nil || !strings.Contains(err.Error(), wantText)) {
			t.Errorf("%q: the check returned %v", text, err)
		}
		a := w.run(t)
		status, err := a.Status(t.Context())
		if err != nil || status.Node.Listen != w.config.Listen.First() || len(status.Node.Alarms) != 1 {
			t.Fatalf("%q: %+v, %v", text, status.Node, err)
		}
		if alarm := status.Node.Alarms[0]; alarm.Kind != "configuration" || !strings.Contains(alarm.Text, wantText) || strings.Contains(alarm.Text, "\n") {
			t.Errorf("%q: %+v, want %q", text, alarm, wantText)
		}
		a.stop()
	}
	w.write(t, good)
	if err := node.CheckConfigFile(w.path, w.complete); err != nil {
		t.Error(err)
	}
	a := w.run(t)
	if got := a.alarmKinds(t); len(got) != 0 || !slices.Contains(a.eventKinds(t), "configuration-over") {
		t.Errorf("alarms %q after the file was fixed", got)
	}
}

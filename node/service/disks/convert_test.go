package disks_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

const qcow2Alarm = "qcow2-on-sata"

// newGuestWithQcow2 returns an agent whose stopped guest web has its data in a qcow2 image on the given bus.
// Its QEMU cannot flush that image after each write.
func newGuestWithQcow2(t *testing.T, bus string) *agenttest.Agent {
	n := agenttest.New(t)
	n.UseRHELsBlockDrivers()
	n.MustCreateWithData("web")
	options := api.DiskMoveOptions{Directory: api.DefaultDirectory, Format: specs.FormatQcow2}
	_, err := n.Client.MoveDisk(t.Context(), "web", "disk0", options, agenttest.IgnoreProgress)
	n.Must(err)

	updateRecord(n, func(r *records.Guest) {
		r.Spec.Disks = slices.Clone(r.Spec.Disks)
		r.Spec.Disks[0].Bus = bus
	})
	return n
}

func updateRecord(n *agenttest.Agent, update func(*records.Guest)) {
	g, err := n.Guests.Lookup("web")
	n.Must(err)
	n.Must(g.UpdateRecord(update))
}

// convert runs one round of the converter, and returns the text of its alarm.
func convert(n *agenttest.Agent) (alarm string) {
	for _, g := range n.Guests.List() {
		n.Must(g.Await(n.T.Context(), func(s *state.State) bool { return s.CheckedForLeftoverQEMU() && s.HasLease() }))
	}
	n.Converter.ConvertDue(n.T.Context())
	n.Converter.UpdateAlarms()

	for _, a := range n.Alarms.List() {
		if a.Kind == qcow2Alarm {
			return a.Text
		}
	}
	return ""
}

var advisedMove = regexp.MustCompile("`vmctl vm disk move (\\S+) (\\S+) (.+) --format raw( --force)?`")

func followAdvice(n *agenttest.Agent, alarm string) {
	n.T.Helper()
	words := advisedMove.FindStringSubmatch(alarm)
	if words == nil {
		n.T.Fatalf("the alarm %q has no command", alarm)
	}

	options := api.DiskMoveOptions{Directory: strings.Trim(words[3], "'"), Format: specs.FormatRaw, Force: words[4] != ""}
	_, err := n.Client.MoveDisk(n.T.Context(), words[1], words[2], options, agenttest.IgnoreProgress)
	n.Must(err)
	if alarm := convert(n); alarm != "" {
		n.T.Errorf("the alarm remains: %s", alarm)
	}
}

func wantFormat(n *agenttest.Agent, name, format string) {
	n.T.Helper()
	if path := n.WantData(name); filepath.Ext(path) != "."+format {
		n.T.Errorf("the disk is %s, want the format %s", path, format)
	}
}

func TestOnlySATADisksBecomeRaw(t *testing.T) {
	for bus, want := range map[string]string{specs.BusSATA: specs.FormatRaw, specs.BusVirtio: specs.FormatQcow2} {
		t.Run(bus, func(t *testing.T) {
			n := newGuestWithQcow2(t, bus)
			if alarm := convert(n); alarm != "" {
				t.Error(alarm)
			}
			wantFormat(n, "web", want)
		})
	}
}

func TestDiskBecomesRawOnlyAfterItsStreaming(t *testing.T) {
	n := newGuestWithQcow2(t, specs.BusSATA)
	updateRecord(n, func(r *records.Guest) { r.InstantRestore = &records.InstantRestore{} })
	convert(n)
	wantFormat(n, "web", specs.FormatQcow2)

	updateRecord(n, func(r *records.Guest) { r.InstantRestore = nil })
	convert(n)
	wantFormat(n, "web", specs.FormatRaw)
}

func TestConversionKeepsInternalSnapshots(t *testing.T) {
	n := newGuestWithQcow2(t, specs.BusSATA)
	n.Must(exec.Command("qemu-img", "snapshot", "-c", "before", n.WantData("web")).Run())

	if alarm := convert(n); alarm != "" {
		t.Error(alarm)
	}
	wantFormat(n, "web", specs.FormatRaw)

	kept := filepath.Join(n.StateDir, "removed", "web-disk0-snapshots.qcow2")
	n.Must(exec.Command("qemu-img", "snapshot", "-a", "before", kept).Run())
}

func TestOnlyTheUserReplacesTheirOwnFile(t *testing.T) {
	n := newGuestWithQcow2(t, specs.BusVirtio)
	own := filepath.Join(filepath.Dir(n.StateDir), "my images", "office.qcow2")
	n.Must(os.Mkdir(filepath.Dir(own), 0o700))
	n.Must(exec.Command("cp", n.WantData("web"), own).Run())
	spec := agenttest.Spec("office", specs.ProtectNone)
	spec.Disks = []specs.Disk{{Path: own, Format: specs.FormatQcow2, Bus: specs.BusSATA}}
	_, err := n.Creator.Create(t.Context(), spec, false)
	n.Must(err)

	alarm := convert(n)
	wantFormat(n, "office", specs.FormatQcow2)

	followAdvice(n, alarm)
	wantFormat(n, "office", specs.FormatRaw)
	_, err = os.Stat(own)
	n.Must(err)
}

func TestNoMoveLeavesASATADiskInQcow2OnRHEL(t *testing.T) {
	n := newGuestWithQcow2(t, specs.BusSATA)
	options := api.DiskMoveOptions{Directory: api.DefaultDirectory}
	_, err := n.Client.MoveDisk(t.Context(), "web", "disk0", options, agenttest.IgnoreProgress)
	n.Must(err)
	wantFormat(n, "web", specs.FormatRaw)

	options.Format = specs.FormatQcow2
	_, err = n.Client.MoveDisk(t.Context(), "web", "disk0", options, agenttest.IgnoreProgress)
	n.WantRefusal(err, api.Usage, "can lose commits")
}

func TestStartOnRHELIsRefusedUntilTheDiskIsRaw(t *testing.T) {
	for name, hasSnapshot := range map[string]bool{"plain": false, "with an internal snapshot": true} {
		t.Run(name, func(t *testing.T) {
			n := newGuestWithQcow2(t, specs.BusSATA)
			if hasSnapshot {
				n.Must(exec.Command("qemu-img", "snapshot", "-c", "before", n.WantData("web")).Run())
			}

			_, err := n.Power.Act(t.Context(), "web", api.Start, api.LifecycleOptions{Force: true})
			n.WantRefusal(err, api.Unsafe, "can lose commits")

			followAdvice(n, api.AsError(err).Hint)
			wantFormat(n, "web", specs.FormatRaw)
		})
	}
}

func TestFlushedQcow2IsKeptOnlyIfTheUserHasMovedItThere(t *testing.T) {
	n := agenttest.New(t)
	n.MustCreateWithData("web")
	updateRecord(n, func(r *records.Guest) {
		r.Spec.Disks = slices.Clone(r.Spec.Disks)
		r.Spec.Disks[0].Bus = specs.BusSATA
	})
	options := api.DiskMoveOptions{Directory: api.DefaultDirectory, Format: specs.FormatQcow2}
	_, err := n.Client.MoveDisk(t.Context(), "web", "disk0", options, agenttest.IgnoreProgress)
	n.Must(err)

	if alarm := convert(n); alarm != "" {
		t.Error(alarm)
	}
	wantFormat(n, "web", specs.FormatQcow2)

	updateRecord(n, func(r *records.Guest) { // as after an instant restore
		r.Spec.Disks = slices.Clone(r.Spec.Disks)
		r.Spec.Disks[0].Format = specs.FormatQcow2
	})
	convert(n)
	wantFormat(n, "web", specs.FormatRaw)
}

// apply stops a guest for a change only if the preview says that it would start again.
func TestPreviewForeseesTheRefusalOfASATADisk(t *testing.T) {
	n := newGuestWithQcow2(t, specs.BusSATA)
	preview, err := n.Client.Preview(t.Context(), "web", map[string]any{})
	n.Must(err)

	why := preview.RestartBlocker(true)
	if !strings.Contains(why, "a qcow2 image on SATA") {
		t.Errorf("the restart is blocked by %q", why)
	}
}

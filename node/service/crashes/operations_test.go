package crashes

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"vmctl/node/api"
	"vmctl/vm/specs"
)

// operation is a row of the table of requests.
type operation struct {
	name    string
	guest   guestKind
	level   string // the default is restart
	hosts   int    // the only size of a cluster that the operation suits, or 0
	copies  bool   // the guest named copy gets the settings and the data of the swept one
	reboots bool   // the guest may boot again, also without a power cut
	// isRepeated is set if the manual asks the user to repeat the command for a guest that still runs.
	isRepeated bool
	// withoutFailover is set if the guest is briefly stopped, or its replica is made anew.
	withoutFailover bool
	prepare         []step // precede the request, and are not interrupted
	request         step
	changes         facts
	// outcome, if it is set, makes the row a procedure.
	outcome func(*site, *request) error
}

// guestKind says what the site has before an operation. The stand-in for QEMU runs no guest with disks.
type guestKind int

const (
	runningGuest guestKind = iota
	stoppedGuest
	stoppedGuestWithDisk
	noGuest
)

type step func(context.Context, *site) error

// The guest is on a, with its replica on b. Host a gets all requests.
const sweptGuest = "web"

const (
	guestMemory = 16 * specs.MiB
	diskSize    = 1 * specs.MiB
)

var operations = slices.Concat(commands, upgradePlans, siteChanges)

var commands = []operation{
	{name: "rename", request: rename, changes: facts{"web": "web-new"}},
	{name: "rename-stopped", guest: stoppedGuestWithDisk, request: rename, changes: facts{"web": "web-new"}},
	{name: "migrate-offline", guest: stoppedGuestWithDisk, request: migrateTo("b"), changes: facts{"web/owner": "b"}},
	{name: "migrate-offline-unprotected", guest: stoppedGuestWithDisk, level: specs.ProtectNone, request: migrateTo("b"), changes: facts{"web/owner": "b"}},
	{name: "migrate-offline-to-third", guest: stoppedGuestWithDisk, hosts: 3, request: migrateTo("c"), changes: facts{"web/owner": "c"}},
	{name: "migrate", withoutFailover: true, request: migrateTo("b"), changes: facts{"web/owner": "b"}},
	{name: "migrate-resume", level: specs.ProtectResume, request: migrateTo("b"), changes: facts{"web/owner": "b"}},
	{name: "migrate-unprotected", level: specs.ProtectNone, request: migrateTo("b"), changes: facts{"web/owner": "b"}},
	{name: "migrate-to-third", level: specs.ProtectResume, hosts: 3, withoutFailover: true, request: migrateTo("c"), changes: facts{"web/owner": "c"}},
	{name: "move-replica", hosts: 3, withoutFailover: true, request: setProtection("replica_on", "c"), changes: facts{"web/replica-on": "c", "web/replica": "c"}},
	{name: "drain", level: specs.ProtectResume, request: drain, changes: facts{"a/maintenance": yes, "web/owner": "b"}},

	{name: "create", guest: noGuest, request: create(specs.ProtectRestart, false), changes: facts{
		"web": "web", "web/level": specs.ProtectRestart, "web/memory": guestMemory.String(),
	}},
	{name: "remove", request: remove, changes: facts{"web": ""}},
	{name: "remove-stopped", guest: stoppedGuestWithDisk, request: remove, changes: facts{"web": ""}},
	{name: "start", guest: stoppedGuest, request: act(api.Start), changes: facts{"web/run": yes}},
	{name: "stop", isRepeated: true, request: actWithoutWarning(api.Stop), changes: facts{"web/run": ""}},
	{name: "kill", isRepeated: true, request: actWithoutWarning(api.Kill), changes: facts{"web/run": ""}},
	{name: "reboot-with-pending", reboots: true, withoutFailover: true, prepare: []step{deferMemory}, request: act(api.Reboot), changes: facts{
		"web/pending": "", "web/memory": (2 * guestMemory).String(),
	}},
	{name: "start-with-pending", reboots: true, prepare: []step{deferMemory, act(api.Kill)}, request: act(api.Start), outcome: checkPendingApplied},
	{name: "drill", level: specs.ProtectResume, withoutFailover: true, request: drill, changes: facts{"web/owner": "b"}},

	{name: "protect", level: specs.ProtectNone, request: setProtection("level", specs.ProtectRestart), changes: facts{"web/level": specs.ProtectRestart}},
	{name: "unprotect", request: setProtection("level", specs.ProtectNone), changes: facts{"web/level": specs.ProtectNone}},
	{name: "level-up", request: setProtection("level", specs.ProtectResume), changes: facts{"web/level": specs.ProtectResume}},
	{name: "level-down", level: specs.ProtectResume, request: setProtection("level", specs.ProtectRestart), changes: facts{"web/level": specs.ProtectRestart}},

	{name: "disk-add", guest: stoppedGuestWithDisk, request: addDisk, changes: facts{"web/data": diskSize.String()}},
	{name: "disk-remove", guest: stoppedGuestWithDisk, prepare: []step{addDisk}, request: removeDisk, changes: facts{"web/data": ""}},

	{name: "snapshot", request: snapshot},
	{name: "restore", guest: stoppedGuestWithDisk, prepare: []step{snapshot, addDisk}, request: restore, changes: facts{"web/data": ""}},
	{
		name: "restore-changed", guest: stoppedGuestWithDisk, prepare: []step{snapshot, writeLaterData, addDisk, rest}, request: restore,
		changes: facts{"web/data": ""},
	},
	{name: "restore-running", level: specs.ProtectResume, prepare: []step{snapshot}, request: restore, withoutFailover: true},
	{name: "clone", guest: stoppedGuestWithDisk, copies: true, request: cloneTo("", false)},
	{name: "clone-elsewhere", guest: stoppedGuest, copies: true, request: cloneTo("b", true), changes: facts{"copy/owner": "b", "copy/run": yes}},
	{name: "export", guest: stoppedGuestWithDisk, request: export},
	{name: "import", guest: stoppedGuestWithDisk, copies: true, prepare: []step{export}, request: importCopy},
	{name: "restore-backup", guest: stoppedGuestWithDisk, copies: true, prepare: []step{backUp}, request: restoreCopy},
	{name: "instant-restore", guest: stoppedGuest, copies: true, prepare: []step{backUp}, request: restoreInstantly, changes: facts{"copy/run": yes}},

	{name: "grow", hosts: 2, request: grow, changes: facts{"site/grown": yes}},
	{name: "shrink", hosts: 2, prepare: []step{grow, rest}, request: shrink, changes: facts{"site/grown": ""}},
	{name: "set-lease", request: setLease, changes: facts{"site/lease": "3"}},
	{name: "rotate-keys", request: rotateKeys, changes: facts{"site/rotations": "1"}},
}

func errorOf[T any](_ T, err error) error { return err }

func ignoreProgress[T any](T) error { return nil }

func create(level string, hasDisk bool) step {
	return func(ctx context.Context, s *site) error {
		spec := map[string]any{"name": sweptGuest, "memory": guestMemory, "guest_agent": false, "protection": map[string]string{"level": level}}
		if hasDisk {
			spec["disks"] = []any{map[string]any{"size": diskSize, "format": specs.FormatRaw}}
		}
		text, err := json.Marshal(spec)
		if err != nil {
			return err
		}
		return errorOf(s.A.Client.Create(ctx, text))
	}
}

// writeBootData stands in for the writes of a guest that has never been protected.
func writeBootData(ctx context.Context, s *site) error {
	guest, err := s.A.Client.VM(ctx, sweptGuest)
	if err != nil {
		return err
	}
	image, err := os.OpenFile(guest.Disks[0].Path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer image.Close()
	return errorOf(image.Write(bootData))
}

// writeLaterData stands in for a write of the guest, which the ledger tracks. Its disk must have it as long as it has the disk data.
func writeLaterData(_ context.Context, s *site) error {
	g, err := s.A.Guests.Lookup(sweptGuest)
	if err != nil {
		return err
	}
	d := g.Spec().Disks[0]
	image, err := os.OpenFile(g.DiskFile(d).Path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer image.Close()

	s.hasLaterData = true
	g.Ledger().RecordUnreplicatedWrite(d.Name, laterOffset, int64(len(laterData)))
	_, err = image.WriteAt(laterData, laterOffset)
	return errors.Join(err, g.Ledger().UpdateImageFingerprint(d.Name))
}

func remove(ctx context.Context, s *site) error {
	removal, err := s.A.Client.RemoveVM(ctx, sweptGuest, true)
	return cmp.Or(err, asFailure(removal.Warnings))
}

func act(verb api.LifecycleOperation) step {
	return func(ctx context.Context, s *site) error { return errorOf(s.A.Client.Act(ctx, sweptGuest, verb, 0)) }
}

func actWithoutWarning(verb api.LifecycleOperation) step {
	return func(ctx context.Context, s *site) error {
		v, err := s.A.Client.Act(ctx, sweptGuest, verb, 0)
		return cmp.Or(err, asFailure(v.Warnings))
	}
}

// asFailure is for the warning that a failover may undo a command, which then promises nothing.
func asFailure(warnings []string) error {
	if len(warnings) == 0 {
		return nil
	}
	return fmt.Errorf("warning: %s", warnings[0])
}

func rename(ctx context.Context, s *site) error {
	return errorOf(s.A.Client.Rename(ctx, sweptGuest, sweptGuest+"-new"))
}

func migrateTo(host string) step {
	return func(ctx context.Context, s *site) error {
		return errorOf(s.A.Client.Migrate(ctx, sweptGuest, api.MigrationOptions{To: host}, ignoreProgress))
	}
}

func setProtection(key, value string) step {
	return func(ctx context.Context, s *site) error {
		return errorOf(s.A.Client.Change(ctx, sweptGuest, fmt.Appendf(nil, `{"protection": {%q: %q}}`, key, value)))
	}
}

func deferMemory(ctx context.Context, s *site) error {
	return errorOf(s.A.Client.ChangeOrDefer(ctx, sweptGuest, fmt.Appendf(nil, `{"memory": %d}`, 2*guestMemory)))
}

func addDisk(ctx context.Context, s *site) error {
	disk := map[string]any{"name": "data", "size": diskSize, "format": specs.FormatRaw}
	return errorOf(api.DeviceClient{Client: s.A.Client}.Add(ctx, sweptGuest, "disks", disk))
}

func removeDisk(ctx context.Context, s *site) error {
	return errorOf(api.DeviceClient{Client: s.A.Client}.Remove(ctx, sweptGuest, "disks", "data", true))
}

// checkPendingApplied accepts a guest that has its change but no start, and not the reverse.
func checkPendingApplied(s *site, r *request) error {
	v, err := s.observe()
	if err != nil {
		return err
	}

	isApplied := v.facts["web/memory"] == (2 * guestMemory).String()
	isPending := v.facts["web/pending"] == yes
	runs := v.facts["web/run"] == yes
	if isApplied == isPending || (runs && !isApplied) || (r.hasSucceeded() && !runs) {
		return fmt.Errorf("the start has replied %v, and left %v", r.err, v.facts)
	}
	return nil
}

func drill(ctx context.Context, s *site) error {
	return errorOf(s.A.Client.Drill(ctx, sweptGuest, api.DrillOptions{}))
}

func drain(ctx context.Context, s *site) error {
	result, err := s.A.Client.Maintenance(ctx, true)
	if err == nil && len(result.Stay) > 0 {
		return fmt.Errorf("guests have stayed: %v", result.Stay)
	}
	return err
}

func rotateKeys(ctx context.Context, s *site) error { return errorOf(s.A.Client.RotateKeys(ctx)) }

func snapshot(ctx context.Context, s *site) error {
	return errorOf(s.A.Client.TakeSnapshot(ctx, sweptGuest, api.SnapshotOptions{Name: "first"}, ignoreProgress))
}

func restore(ctx context.Context, s *site) error {
	return errorOf(s.A.Client.RestoreSnapshot(ctx, sweptGuest, "first", api.RestoreOptions{}, ignoreProgress))
}

const copiedGuest = "copy"

func cloneTo(host string, starts bool) step {
	return func(ctx context.Context, s *site) error {
		return errorOf(s.A.Client.CloneVM(ctx, sweptGuest, api.CloneOptions{Name: copiedGuest, Node: host, Start: starts}, ignoreProgress))
	}
}

// userFile returns a path on host a that is none of the agent's.
func (s *site) userFile(name string) string { return filepath.Join(s.A.Config.StateDir, "..", name) }

func export(ctx context.Context, s *site) error {
	return errorOf(s.A.Client.ExportGuest(ctx, sweptGuest, api.ExportOptions{Path: s.userFile("web.vmctl")}, ignoreProgress))
}

func importCopy(ctx context.Context, s *site) error {
	return errorOf(s.A.Client.ImportGuest(ctx, api.ImportOptions{Path: s.userFile("web.vmctl"), Name: copiedGuest}, ignoreProgress))
}

func backUp(ctx context.Context, s *site) error {
	dir := s.userFile("backups")
	err := os.Mkdir(dir, 0o700)
	if err != nil {
		return err
	}

	client := api.BackupClient{Client: s.A.Client}
	_, err = client.AddPlace(ctx, api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir})
	if err != nil {
		return err
	}
	return errorOf(client.Run(ctx, sweptGuest, api.BackupOptions{Place: "nas"}, ignoreProgress))
}

func restoreCopy(ctx context.Context, s *site) error {
	client := api.BackupClient{Client: s.A.Client}
	return errorOf(client.Restore(ctx, sweptGuest, api.BackupRestoreOptions{As: copiedGuest}, ignoreProgress))
}

func restoreInstantly(ctx context.Context, s *site) error {
	client := api.BackupClient{Client: s.A.Client}
	return errorOf(client.Restore(ctx, sweptGuest, api.BackupRestoreOptions{As: copiedGuest, Instant: true}, ignoreProgress))
}

func grow(ctx context.Context, s *site) error {
	return errorOf(s.A.Client.Grow(ctx, api.GrowOptions{}))
}

func shrink(ctx context.Context, s *site) error { return errorOf(s.A.Client.Shrink(ctx)) }

func setLease(ctx context.Context, s *site) error { return errorOf(s.A.Client.SetLease(ctx, 3)) }

func rest(_ context.Context, s *site) error { return errorOf(s.settle(nil)) }

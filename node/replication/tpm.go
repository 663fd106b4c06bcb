package replication

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"vmctl/node/events"
	"vmctl/node/state"
	"vmctl/node/task"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// tpmSaveInterval is how often the TPM state is saved. A protected guest's commits to its TPM wait for that.
const tpmSaveInterval = 100 * time.Millisecond

// tpmSaveTimeout limits the saving of the TPM state of a stopped guest.
const tpmSaveTimeout = 30 * time.Second

// tpmSaver copies the state of the guest's TPM to its TPM disk, which is replicated like any other.
type tpmSaver struct {
	guest *state.Guest
	host  *Service
}

// PersistTPM periodically saves the guest's TPM state to its TPM disk, until ctx is done.
func (s *tpmSaver) PersistTPM(ctx context.Context, m *state.Machine) {
	if !m.Spec().HasTPM() {
		return
	}
	failed := false
	save := func() {
		err := s.saveTPM(ctx, m)
		if err != nil && !failed && !m.IsCausedByQEMUExit(ctx, err) && ctx.Err() == nil {
			s.reportUnsavedTPM(err)
		}
		failed = err != nil
	}

	save()
	task.Every(ctx, tpmSaveInterval, save)
}

func (s *tpmSaver) saveTPM(ctx context.Context, m *state.Machine) error {
	d, ok := m.Spec().TPMDisk()
	if !ok {
		return nil
	}

	tpm := vm.FirmwareTPMAndCDROMs{Machine: m.Machine}
	read := func() ([]byte, error) { return s.readTPMDisk(ctx, d) }
	isProtected := s.guest.Spec().Protection.Level != specs.ProtectNone
	return errors.Join(tpm.HoldTPMResponses(ctx, isProtected, read), tpm.SaveTPMState(ctx, read))
}

// SaveTPMAfterExit saves the last changes of the TPM after its QEMU has exited, so that a backup or a
// migration of the stopped guest has them. Call it after RecordQEMUExit.
func (s *tpmSaver) SaveTPMAfterExit(ctx context.Context) { s.saveTPMOfStoppedGuest(ctx, true) }

// SaveTPMAfterUnobservedExit is like SaveTPMAfterExit, but first checks that swtpm's state is not
// left over from an earlier run. Call it after RecordUnobservedQEMUExit.
func (s *tpmSaver) SaveTPMAfterUnobservedExit(ctx context.Context) {
	s.saveTPMOfStoppedGuest(ctx, false)
}

func (s *tpmSaver) saveTPMOfStoppedGuest(ctx context.Context, justRan bool) {
	st, dir, ledger := s.guest.State(), s.guest.Layout.TPMStateDir(), s.guest.Ledger()
	d, ok := s.guest.Spec().TPMDisk()
	changesHands := !st.IsOwner() || st.PendingFailover() != nil || st.LocalState().SwitchoverEpoch == st.Epoch() || st.LocalState().SwitchedOver != nil
	if !ok || changesHands || st.InPlannedStop() || st.PendingRestore() != nil || st.Removed() || !dir.HasUnsavedChanges() {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), tpmSaveTimeout) // the agent may be stopping with its guests
	defer cancel()
	read := func() ([]byte, error) { return s.readTPMDisk(ctx, d) }
	content, err := read()
	if err == nil && !justRan && !dir.IsCurrent(content) {
		return
	}
	if err == nil {
		ledger.InvalidateModifiedImages()
		ledger.RecordUnreplicatedWrite(d.Name, 0, int64(len(content)))
		err = ledger.Save()
	}
	if err == nil {
		file := s.guest.DiskFile(d)
		err = dir.SaveToClosedTPMDisk(ctx, s.host.qemuImg(s.guest), file.Path, file.Format, read)
		err = errors.Join(err, ledger.UpdateImageFingerprint(d.Name))
	}
	if err != nil {
		s.reportUnsavedTPM(err)
	}
}

func (s *tpmSaver) readTPMDisk(ctx context.Context, d specs.Disk) ([]byte, error) {
	if err := s.host.Runner.CheckDiskBackingFilesAllowed(s.guest, d); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(s.guest.Layout.Runtime, 0o700); err != nil { // a reboot removes it
		return nil, err
	}
	file := s.guest.DiskFile(d)
	return s.host.qemuImg(s.guest).ReadContents(ctx, file.Path, file.Format, s.guest.Layout.Runtime)
}

func (s *tpmSaver) reportUnsavedTPM(err error) {
	name := s.guest.Name()
	text := fmt.Sprintf("%s would boot on another host with an older state of its TPM; this is tried again while it runs here: %s",
		name, events.JoinLines(err.Error()))
	s.host.Journal.Record(events.Warning, "tpm-not-stored", name, text)
}

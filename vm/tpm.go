package vm

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/qmp"
	"vmctl/vm/specs"
	"vmctl/vm/tpmrelay"
)

// prepareTPM sets up swtpm's state directory before QEMU starts. For a boot, it restores the TPM
// state from the hidden disk that stores it. For an incoming guest it clears the directory, because
// the TPM state arrives with the device state.
func prepareTPM(ctx context.Context, r StartRequest) error {
	d, ok := r.Spec.TPMDisk()
	if !ok {
		return nil
	}
	if err := createTPMWorkingDir(r.Layout); err != nil {
		return err
	}
	if r.Options.Incoming {
		return r.Layout.TPMStateDir().Reset()
	}
	file := r.Layout.DiskFile(d, r.Options.UseReplicaDisks)
	if err := disk.CheckSelfContained(file.Path, file.Format, r.Layout.InstantRestoreNBDSocket(), d.Name); err != nil {
		return err
	}
	content, err := QEMUImgFor(r.Host, r.Layout).ReadContents(ctx, file.Path, file.Format, r.Layout.Runtime)
	if err != nil {
		return err
	}
	return r.Layout.TPMStateDir().PrepareBoot(content)
}

func createTPMWorkingDir(l Layout) error {
	if err := removeTPMWorkingDir(l); err != nil {
		return err
	}

	dir := string(l.tpmWorkingDir())
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	return os.Chmod(filepath.Dir(dir), 0o711) // for the sandbox's user
}

func removeTPMWorkingDir(l Layout) error {
	return os.RemoveAll(filepath.Dir(string(l.tpmWorkingDir())))
}

// tpmRelayConfig returns nil for a guest without a TPM.
func tpmRelayConfig(r StartRequest) *tpmrelay.Config {
	if !r.Spec.HasTPM() {
		return nil
	}
	return &tpmrelay.Config{
		Socket:       r.Layout.tpmRelaySocket(),
		SwtpmSocket:  r.Layout.TPMSocket(),
		WorkingState: r.Layout.tpmWorkingDir().statePath(),
		DurableState: r.Layout.TPMStateDir().statePath(),

		ReplicatedState: r.Layout.TPMStateDir().storedPath(),
		HoldMarker:      r.Layout.tpmHoldMarker(),
	}
}

// SaveTPMState writes swtpm's persistent state, if it has changed, to the hidden disk through which
// that state is replicated. readTPMDisk returns the content of that disk. Nothing is written while
// the guest is paused, because the guest may be about to move to another host.
func (m FirmwareTPMAndCDROMs) SaveTPMState(ctx context.Context, readTPMDisk func() ([]byte, error)) error {
	if !m.layout.TPMStateDir().HasUnsavedChanges() {
		return nil
	}
	return m.WithRunStateLock(ctx, func(ctx context.Context) error {
		if status, err := m.QueryStatus(ctx); err != nil || status != string(StateRunning) && status != string(StateShutdown) {
			return err
		}
		if err := m.layout.TPMStateDir().SaveToTPMDisk(ctx, m.monitor, m.guard.QEMUPID(), readTPMDisk); err != nil {
			return fmt.Errorf("store the state of the TPM: %w", err)
		}
		return nil
	})
}

// tpmDriveID is the QEMU drive ID of the hidden disk that stores the TPM's persistent state. Writes
// to this drive are replicated like guest writes.
const tpmDriveID = "tpmstate"

// checkSwtpm fails if swtpm is not installed on this host.
func checkSwtpm() error {
	if _, err := exec.LookPath("swtpm"); err != nil {
		return errors.New("the guest's TPM needs swtpm: install package swtpm")
	}
	return nil
}

// swtpmWrapperScript starts swtpm and then execs QEMU. swtpm is killed when that process exits or, where
// AppArmor clears the parent-death signal, with their process group, which the caller must tether. The
// script passes directories through TPM_PATH and the working directory, because a comma in a path
// would break swtpm's option syntax.
const swtpmWrapperScript = `mkdir -p "$1" && rm -f "$2" && cd "${2%/*}" || exit
TPM_PATH=$1 setpriv --pdeathsig KILL swtpm socket --tpm2 --ctrl "type=unixio,path=${2##*/}" &
until [ -S "$2" ]; do kill -0 $! 2>/dev/null || exit; sleep 0.01; done
cd /; shift 2; exec "$@"`

// TPMDir is swtpm's state directory for one guest.
type TPMDir string

// CmdlineWithSwtpm returns a command line that starts swtpm on socket and then runs qemuCmdline.
func (d TPMDir) CmdlineWithSwtpm(socket string, qemuCmdline []string) []string {
	return append([]string{"/bin/sh", "-c", swtpmWrapperScript, "tpm", string(d), socket}, qemuCmdline...)
}

// statePath returns the path of swtpm's persistent state.
func (d TPMDir) statePath() string { return filepath.Join(string(d), "tpm2-00.permall") }

// storedPath returns the path of a local copy of the TPM state that this host last saved to the
// guest's hidden TPM disk.
func (d TPMDir) storedPath() string { return filepath.Join(string(d), "stored") }

// storingPath returns the path of that copy while it is being saved.
func (d TPMDir) storingPath() string { return d.storedPath() + ".new" }

// Reset leaves an empty directory, as for a QEMU that receives its TPM state with the device state.
func (d TPMDir) Reset() error {
	if err := os.RemoveAll(string(d)); err != nil {
		return err
	}
	return d.create()
}

func (d TPMDir) create() error {
	if err := os.MkdirAll(string(d), 0o700); err != nil {
		return err
	}
	return disk.SyncDirectory(filepath.Dir(string(d)))
}

// PrepareBoot restores swtpm's state file from diskContent, the content of the hidden disk that
// replicates the TPM state. If the disk is unchanged since this host last wrote it, the existing
// file is retained, because that file may hold newer changes.
func (d TPMDir) PrepareBoot(diskContent []byte) error {
	record, state, err := newestTPMRecord(diskContent)
	if err != nil {
		return err
	}
	if d.IsCurrent(diskContent) {
		return d.create()
	}
	if err := d.Reset(); err != nil || record == nil {
		return err
	}
	if err := errors.Join(os.WriteFile(d.statePath(), state, 0o600), disk.Sync(d.statePath())); err != nil {
		return err
	}
	return errors.Join(os.WriteFile(d.storedPath(), record, 0o600), disk.Sync(d.storedPath()), disk.SyncDirectory(string(d)))
}

// IsCurrent reports whether swtpm's state is complete, and at least as new as the content of the TPM disk.
func (d TPMDir) IsCurrent(diskContent []byte) bool {
	record, _, err := newestTPMRecord(diskContent)
	local, _ := os.ReadFile(d.statePath())
	return err == nil && isCompleteSwtpmState(local) && d.descendsFrom(record)
}

// descendsFrom reports whether swtpm's state is at least as new as a record on the TPM disk. A nil record
// stands for a disk that was never written.
func (d TPMDir) descendsFrom(record []byte) bool {
	stored, _ := os.ReadFile(d.storedPath())
	storing, _ := os.ReadFile(d.storingPath())
	return bytes.Equal(stored, record) || record != nil && bytes.Equal(storing, record)
}

// HasUnsavedChanges reports whether swtpm's state has changed since SaveToTPMDisk last saved it.
func (d TPMDir) HasUnsavedChanges() bool {
	state, err := os.ReadFile(d.statePath())
	stored, _ := os.ReadFile(d.storedPath())
	return err == nil && !bytes.Equal(stored[min(tpmRecordHeaderSize, len(stored)):], state)
}

// SaveToTPMDisk writes swtpm's state to the hidden disk through which that state is replicated. The
// guest must have run in this QEMU. readTPMDisk returns the disk's content.
func (d TPMDir) SaveToTPMDisk(ctx context.Context, monitor qmp.Executor, qemuPID int, readTPMDisk func() ([]byte, error)) error {
	return d.save(readTPMDisk, func(record []byte, at int) (output string, err error) {
		file, err := os.Open(d.storingPath())
		if err != nil {
			return "", err
		}
		defer file.Close()
		name, err := guard.ExposeFileToProcess(qemuPID, file, record) // qemu-io cannot take a path with spaces
		if err != nil {
			return "", err
		}
		line := fmt.Sprintf(`qemu-io %s "write -q -f -s %s %d %d"`, tpmDriveID, name, at, len(record))
		err = monitor.Execute(ctx, "human-monitor-command", map[string]any{"command-line": line}, &output)
		return output, err
	})
}

// SaveToClosedTPMDisk is like SaveToTPMDisk for a guest whose QEMU has exited.
func (d TPMDir) SaveToClosedTPMDisk(ctx context.Context, tool disk.QEMUImg, path, format string, readTPMDisk func() ([]byte, error)) error {
	return d.save(readTPMDisk, func(record []byte, at int) (string, error) {
		return "", tool.WriteContents(ctx, path, format, int64(at), record)
	})
}

// save verifies each write with readTPMDisk, because the monitor does not report write errors.
func (d TPMDir) save(readTPMDisk func() ([]byte, error), write func(record []byte, at int) (output string, err error)) error {
	state, err := os.ReadFile(d.statePath()) // the guard replaces the file atomically
	if err != nil {
		return err
	}
	record, err := encodeTPMRecord(state)
	if err != nil {
		return err
	}
	next := d.storingPath()
	if err := errors.Join(disk.Sync(d.statePath()), os.WriteFile(next, record, 0o600), disk.Sync(next), disk.SyncDirectory(string(d))); err != nil {
		return err
	}
	for _, at := range tpmRecordOffsets { // the disk holds the state twice; write one copy at a time, so that a power failure leaves the other intact
		output, err := write(record, at)
		if err != nil {
			return err
		}
		content, err := readTPMDisk()
		if err != nil {
			return err
		}
		if !bytes.HasPrefix(content[min(at, len(content)):], record) {
			return fmt.Errorf("the write to the TPM disk failed; is the file system full? %.200s", output)
		}
	}
	if err := os.Rename(next, d.storedPath()); err != nil {
		return err
	}
	return disk.SyncDirectory(string(d))
}

const tpmRecordHeaderSize = 8

// tpmRecordOffsets holds the offsets of the two copies of the TPM state on its disk, in the order
// in which they are written.
var tpmRecordOffsets = []int{0, specs.TPMDiskSize / 2}

func encodeTPMRecord(state []byte) ([]byte, error) {
	if len(state) == 0 || len(state) > specs.TPMDiskSize/2-tpmRecordHeaderSize {
		return nil, fmt.Errorf("swtpm has a state of %d bytes", len(state))
	}
	record := binary.BigEndian.AppendUint32(nil, uint32(len(state)))
	return append(binary.BigEndian.AppendUint32(record, crc32.ChecksumIEEE(state)), state...), nil
}

// errTPMDiskDamaged means that no copy of the stored TPM state is intact. The start then fails,
// because a fresh TPM would overwrite what is left of that state.
var errTPMDiskDamaged = errors.New("the disk with the state of its TPM is damaged: restore a snapshot or a backup")

// newestTPMRecord returns the newest intact record on a TPM disk and the state within it, or nil if
// no record was ever completely written.
func newestTPMRecord(content []byte) (record, state []byte, err error) {
	if len(content) != specs.TPMDiskSize {
		return nil, nil, errTPMDiskDamaged
	}
	for _, at := range tpmRecordOffsets {
		part := content[at : at+specs.TPMDiskSize/2]
		end := tpmRecordHeaderSize + int(binary.BigEndian.Uint32(part))
		if end > tpmRecordHeaderSize && end <= len(part) && crc32.ChecksumIEEE(part[tpmRecordHeaderSize:end]) == binary.BigEndian.Uint32(part[4:]) {
			return part[:end], part[tpmRecordHeaderSize:end], nil
		}
	}
	if slices.ContainsFunc(content[tpmRecordOffsets[1]:], func(b byte) bool { return b != 0 }) {
		return nil, nil, errTPMDiskDamaged
	}
	return nil, nil, nil
}

// libtpmsEndMarker ends the persistent state of a TPM 2.0.
const libtpmsEndMarker = "\xab\x36\x47\x23"

// isCompleteSwtpmState reports whether a state file was completely written. Its header of 10 bytes ends with
// the file's length.
func isCompleteSwtpmState(state []byte) bool {
	return len(state) > 10 && int(binary.BigEndian.Uint32(state[6:])) == len(state) && bytes.HasSuffix(state, []byte(libtpmsEndMarker))
}

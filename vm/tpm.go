package vm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"vmctl/vm/disk"
	"vmctl/vm/guard"
	"vmctl/vm/qmp"
)

// TpmDrive is QEMU's name for the disk. What is written to it passes a mirror, as a guest's writes do.
const TpmDrive = "tpmstate"

// TpmCheck says whether this host can give a guest one.
func TpmCheck() error {
	if _, err := exec.LookPath("swtpm"); err != nil {
		return errors.New("there is no swtpm for its TPM: install package swtpm")
	}
	return nil
}

// beside starts swtpm, which ends with the shell's process, and then has that become QEMU.
// No directory is in swtpm's options, which cannot hold a comma.
const beside = `mkdir -p "$1" && rm -f "$2" && cd "${2%/*}" || exit
TPM_PATH=$1 setpriv --pdeathsig KILL swtpm socket --tpm2 --ctrl "type=unixio,path=${2##*/}" &
until [ -S "$2" ]; do kill -0 $! 2>/dev/null || exit; sleep 0.01; done
cd /; shift 2; exec "$@"`

// Dir is where swtpm has the files of one guest.
type Dir string

// Beside is a command line that runs qemu, and an swtpm that it finds at socket.
func (d Dir) Beside(socket string, qemu []string) []string {
	return append([]string{"/bin/sh", "-c", beside, "tpm", string(d), socket}, qemu...)
}

// state is swtpm's file.
func (d Dir) state() string { return filepath.Join(string(d), "tpm2-00.permall") }

// stored has the record that the disk has, as far as is known here.
func (d Dir) stored() string { return filepath.Join(string(d), "stored") }

// Empty prepares for a QEMU that gets its TPM with a state.
func (d Dir) Empty() error { return os.RemoveAll(string(d)) }

// Boot prepares for a QEMU that boots with a disk of this content. If the disk is as this host has
// left it, swtpm's file stays: it has also what the guest did in its last moment.
func (d Dir) Boot(content []byte) error {
	record, state, err := choose(content)
	if err != nil {
		return err
	}
	stored, _ := os.ReadFile(d.stored())
	if own, _ := os.ReadFile(d.state()); record != nil && len(own) > 0 && bytes.Equal(stored, record) {
		return nil
	}
	if err := d.Empty(); err != nil || record == nil {
		return err
	}
	return errors.Join(os.Mkdir(string(d), 0o700), os.WriteFile(d.state(), state, 0o600))
}

// Changed says whether the TPM knows something that the disk lacks.
func (d Dir) Changed() bool {
	state, err := os.ReadFile(d.state())
	stored, _ := os.ReadFile(d.stored())
	return err == nil && !bytes.Equal(stored[min(header, len(stored)):], state)
}

// Store brings the disk up to date. The guest must have run in this QEMU. read gives what the disk
// has: QEMU tells its monitor of no write that failed.
func (d Dir) Store(ctx context.Context, monitor qmp.Executor, pid int, read func() ([]byte, error)) error {
	state, err := os.ReadFile(d.state()) // swtpm replaces it in one step
	if err != nil {
		return err
	}
	record, err := encode(state)
	if err != nil {
		return err
	}
	next := d.stored() + ".new"
	if err := errors.Join(disk.Sync(d.state()), os.WriteFile(next, record, 0o600)); err != nil {
		return err
	}
	file, err := os.Open(next)
	if err != nil {
		return err
	}
	defer file.Close()
	name, err := guard.Pass(pid, file, record) // the command takes no path with a blank
	if err != nil {
		return err
	}
	for _, at := range copies { // one is whole whenever the power fails
		line := fmt.Sprintf(`qemu-io %s "write -q -f -s %s %d %d"`, TpmDrive, name, at, len(record))
		var said string
		if err := monitor.Execute(ctx, "human-monitor-command", map[string]any{"command-line": line}, &said); err != nil {
			return err
		}
		content, err := read()
		if err != nil {
			return err
		}
		if !bytes.HasPrefix(content[min(at, len(content)):], record) {
			return fmt.Errorf("its disk did not take it; is the file system full? %.200s", said)
		}
	}
	return os.Rename(next, d.stored())
}

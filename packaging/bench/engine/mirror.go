package engine

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"vmctl/packaging/bench/testbed"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/native"
	"vmctl/vm/qmp"
)

const (
	nbdPort      = "10809"
	startTimeout = 20 * time.Second
)

// mirroredGuest is the guest in a plain QEMU on host a, with a write-blocking mirror to qemu-nbd on host b, over TLS.
type mirroredGuest struct {
	native.Guest
	images               []string
	monitor              *qmp.Client
	stopQEMU, stopServer func()
}

// startMirror starts a mirrored guest, and lets it cover its disk. The mirror forwards no flush, so a guest that
// flushes needs the cache mode writethrough on the far side to be as safe as with vmctl.
func (s *site) startMirror(ctx context.Context, cover native.Writes, cacheMode string) (*mirroredGuest, error) {
	local := filepath.Join(s.A.Dir(), "mirror.raw")
	remote := filepath.Join(s.B.Dir(), "mirror.raw")
	dir := filepath.Join(s.A.GuestRAMDir(), "mirror")
	err := errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o700), testbed.WriteTLSKey(s.Dir), shell(ctx, `truncate -s "$@"`, fmt.Sprint(cover.Area), local, remote))
	if err != nil {
		return nil, err
	}

	guest, command := native.Plain(s.kernel, local, dir)
	m := &mirroredGuest{Guest: guest, images: []string{local, remote}}
	m.stopServer, err = s.serveNBD(ctx, remote, "--cache", cacheMode, "--object", testbed.TLSObject(s.Dir, "server"), "--tls-creds", "server")
	if err != nil {
		return nil, err
	}

	socket := filepath.Join(dir, "qmp")
	command = append(command, "-qmp", "unix:"+socket+",server=on,wait=off",
		"-object", testbed.TLSObject(s.Dir, "client"), "-blockdev", s.nbdOptions()+",tls-creds=client,node-name=peer")
	m.stopQEMU, err = s.spawn(s.A, command...)
	if err != nil {
		return nil, err
	}

	err = lab.Eventually(ctx, startTimeout, func() (err error) {
		m.monitor, err = qmp.Dial(ctx, socket, nil)
		return err
	})
	if err != nil {
		return nil, err
	}
	s.OnClose(func() error {
		_ = m.monitor.Close() // QEMU may have gone
		return nil
	})

	job := map[string]any{"job-id": "mirror", "device": "disk", "target": "peer", "sync": "none", "copy-mode": "write-blocking"}
	err = m.monitor.Execute(ctx, "blockdev-mirror", job, nil)
	if err != nil {
		return nil, err
	}
	return m, m.Cover(ctx, cover)
}

// check fails if the guest has written without its mirror.
func (m *mirroredGuest) check(ctx context.Context) error {
	var jobs []struct{ Ready bool }
	err := m.monitor.Execute(ctx, "query-block-jobs", nil, &jobs)
	if err == nil && (len(jobs) != 1 || !jobs[0].Ready) {
		return errors.New("QEMU's mirror is not in sync")
	}
	return err
}

// remove ends the guest, and gives its blocks back, so that the next guest finds the drives as this one did.
func (m *mirroredGuest) remove(ctx context.Context) error {
	m.stopQEMU()
	m.stopServer()
	return shell(ctx, `for image; do rm "$image"; sync -f "${image%/*}"; fstrim "${image%/*}"; done`, m.images...)
}

// serveNBD exports a raw image from host b.
func (s *site) serveNBD(ctx context.Context, image string, flags ...string) (stop func(), err error) {
	command := []string{"qemu-nbd", "--persistent", "--format", "raw", "--bind", nbdAddress(s.B), "--port", nbdPort, image}
	stop, err = s.spawn(s.B, append(command, flags...)...)
	if err != nil {
		return nil, err
	}
	return stop, lab.Eventually(ctx, startTimeout, func() error {
		return shell(ctx, `ss -N "$1" -ltn | grep ":$2 "`, s.B.NetNamespace(), nbdPort)
	})
}

// nbdOptions returns the block options for the export of serveNBD.
func (s *site) nbdOptions() string {
	return "driver=nbd,server.type=inet,server.host=" + nbdAddress(s.B) + ",server.port=" + nbdPort
}

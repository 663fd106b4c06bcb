package disk

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// RBDPool is a pool of the Ceph cluster that this host is configured for. Its images have paths of the
// form rbd:[USER@]POOL/IMAGE.
type RBDPool struct {
	User string // without "client."; empty means admin
	Name string
}

var rbdPoolPattern = regexp.MustCompile(`^rbd:(?:(\w[\w.-]{0,63})@)?(\w[\w.-]{0,127})$`)

var errNoRBDPool = errors.New("a Ceph pool is given as rbd:POOL or rbd:USER@POOL")

// ParseRBDPool parses rbd:[USER@]POOL.
func ParseRBDPool(location string) (RBDPool, error) {
	parts := rbdPoolPattern.FindStringSubmatch(location)
	if parts == nil {
		return RBDPool{}, errNoRBDPool
	}
	return RBDPool{User: strings.TrimPrefix(parts[1], "client."), Name: parts[2]}, nil
}

func rbdPoolOf(path string) (RBDPool, bool) {
	pool, err := ParseRBDPool(filepath.Dir(path))
	return pool, err == nil
}

// IsRBD reports whether path names an RBD image.
func IsRBD(path string) bool {
	_, ok := rbdPoolOf(path)
	return ok
}

func (p RBDPool) user() string { return cmp.Or(p.User, "admin") }

// UsesAdminKey reports whether the pool is opened with full access to the Ceph cluster.
func (p RBDPool) UsesAdminKey() bool { return p.user() == "admin" }

func (p RBDPool) image(path string) string { return p.Name + "/" + filepath.Base(path) }

func cephConfigPath() string { return cmp.Or(os.Getenv("CEPH_CONF"), "/etc/ceph/ceph.conf") }

func (p RBDPool) tool(ctx context.Context, program string, args ...string) *storageTool {
	return newStorageTool(ctx, "ceph-common", program, append([]string{"--conf", cephConfigPath(), "--id", p.user()}, args...)...)
}

// rbd runs the tool rbd. A missing image is unix.ENOENT, but a missing pool or keyring is not.
func (p RBDPool) rbd(ctx context.Context, result any, args ...string) error {
	if result != nil {
		args = append(args, "--format", "json")
	}
	_, err := p.tool(ctx, "rbd", args...).output(ctx, result)
	if err != nil && strings.Contains(err.Error(), "error opening image") && strings.Contains(err.Error(), "(2) ") {
		return unix.ENOENT
	}
	return err
}

// rbdMarker is the object that identifies a pool's storage.
const rbdMarker = "vmctl-pool"

// ReadMarker returns the pool's marker, or os.ErrNotExist. Unlike a query of the monitors, it needs an OSD.
func (p RBDPool) ReadMarker(ctx context.Context) (string, error) {
	id, err := p.tool(ctx, "rados", "--pool", p.Name, "get", rbdMarker, "-").output(ctx, nil)
	if err != nil && strings.Contains(err.Error(), rbdMarker+": (2) ") {
		return "", os.ErrNotExist
	}
	return id, err
}

// WriteMarker stores the pool's marker.
func (p RBDPool) WriteMarker(ctx context.Context, id string) error {
	tool := p.tool(ctx, "rados", "--pool", p.Name, "put", rbdMarker, "-")
	tool.Stdin = strings.NewReader(id)
	_, err := tool.output(ctx, nil)
	return err
}

// CheckRBDDriver returns an error if QEMU on this host cannot open RBD images.
func (t QEMUImg) CheckRBDDriver(ctx context.Context) error {
	_, _, err := t.run(ctx, nil, "info", "--image-opts", "driver=rbd") // fails in any case, for lack of an image
	if err != nil && !strings.Contains(err.Error(), "is missing") {
		return fmt.Errorf("QEMU lacks its RBD driver; install the package qemu-block-extra or qemu-kvm-block-rbd (%w)", err)
	}
	return nil
}

// probe checks that an image exists and can be fenced.
func (p RBDPool) probe(ctx context.Context, path string) error {
	var info struct{ Features []string }
	if err := p.rbd(ctx, &info, "info", p.image(path)); err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	if !slices.Contains(info.Features, "exclusive-lock") {
		return fmt.Errorf("%s cannot be fenced: run `rbd feature enable %s exclusive-lock`", path, p.image(path))
	}
	return nil
}

func (p RBDPool) create(ctx context.Context, path string, size int64, fill func(string) error) error {
	defer rbdSpace.forget(p.Name)
	if p.isFull(ctx) { // Ceph would block instead of failing
		return fmt.Errorf("the Ceph pool %s is full: %w", p.Name, unix.ENOSPC)
	}
	// Fencing needs exclusive-lock. With fast-diff, QEMU finds the image's holes.
	const features = "layering,exclusive-lock,object-map,fast-diff"
	if err := p.rbd(ctx, nil, "create", p.image(path), "--size", fmt.Sprint(size, "B"), "--image-feature", features); err != nil {
		return err
	}
	if err := fill(path); err != nil {
		return errors.Join(err, Remove(path))
	}
	return nil
}

func (p RBDPool) grow(ctx context.Context, path string, size int64) error {
	if err := p.fence(ctx, path, true); err != nil { // a killed QEMU may still hold the lock
		return err
	}
	return p.rbd(ctx, nil, "resize", "--no-progress", p.image(path), "--size", fmt.Sprint(size, "B"))
}

func (p RBDPool) remove(ctx context.Context, path string) error {
	defer rbdSpace.forget(p.Name)
	defer rbdAllocated.forget(path)
	fenceCtx, cancel := context.WithTimeout(ctx, 3*volumeQueryTimeout)
	defer cancel()
	switch err := p.fence(fenceCtx, path, true); { // Ceph refuses to remove an image that a killed QEMU still watches
	case errors.Is(err, unix.ENOENT):
		return nil
	case err != nil:
		return err
	}
	return p.rbd(ctx, nil, "rm", "--no-progress", p.image(path))
}

// replace deletes the old image last, because that takes minutes for a large one.
func (p RBDPool) replace(ctx context.Context, staged, path string) error {
	old := staged + ".old"
	err := p.probe(ctx, staged)
	if errors.Is(err, unix.ENOENT) { // an earlier attempt has renamed it
		err = p.probe(ctx, path)
	} else if err == nil {
		if err = p.fence(ctx, path, true); err == nil {
			err = p.rbd(ctx, nil, "rename", p.image(path), p.image(old))
		}
		if err == nil || errors.Is(err, unix.ENOENT) {
			err = p.rbd(ctx, nil, "rename", p.image(staged), p.image(path))
		}
	}
	if rbdAllocated.forget(path); err != nil {
		return err
	}
	return p.remove(ctx, old)
}

// CheckNoCephSnapshots returns an error if path is an RBD image that Ceph would refuse to delete.
func CheckNoCephSnapshots(path string) error {
	pool, ok := rbdPoolOf(path)
	if !ok {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), volumeQueryTimeout)
	defer cancel()
	var snapshots []struct{}
	if err := pool.rbd(ctx, &snapshots, "snap", "ls", pool.image(path)); err != nil && !errors.Is(err, unix.ENOENT) {
		return fmt.Errorf("%s: %w", path, err)
	}
	if len(snapshots) > 0 {
		return fmt.Errorf("%s has snapshots in Ceph; delete them with `rbd snap purge %s`", path, pool.image(path))
	}
	return nil
}

var (
	rbdSpace     = queryCache[DirSpace]{maxAge: time.Minute}
	rbdAllocated = queryCache[int64]{maxAge: 5 * time.Minute}
)

func (p RBDPool) allocated(ctx context.Context, path string) (int64, error) {
	return rbdAllocated.get(path, func() (bytes int64, err error) {
		var usage struct {
			Images []struct {
				Used int64 `json:"used_size"`
			}
		}
		err = p.rbd(ctx, &usage, "du", p.image(path))
		for _, image := range usage.Images {
			bytes += image.Used
		}
		return bytes, err
	})
}

func (p RBDPool) isFull(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, volumeQueryTimeout)
	defer cancel()
	var pools []struct {
		Name  string `json:"pool_name"`
		Flags string `json:"flags_names"`
	}
	_, _ = p.tool(ctx, "ceph", "osd", "pool", "ls", "detail", "--format", "json").output(ctx, &pools) // the caller's next command reports a failure
	for _, pool := range pools {
		if pool.Name == p.Name {
			return slices.Contains(strings.Split(pool.Flags, ","), "full")
		}
	}
	return false
}

// space reports a total of 0 and no limit if Ceph has no statistics, as when no manager daemon runs.
func (p RBDPool) space(ctx context.Context) (free, total int64, err error) {
	space, err := rbdSpace.get(p.Name, func() (DirSpace, error) {
		var report struct {
			Pools []struct {
				Name  string
				Stats struct {
					Stored int64
					Free   int64 `json:"max_avail"`
					Quota  int64 `json:"quota_bytes"`
				}
			}
		}
		_, err := p.tool(ctx, "ceph", "df", "detail", "--format", "json").output(ctx, &report)
		for _, pool := range report.Pools {
			if s := pool.Stats; pool.Name == p.Name && s.Stored+s.Free > 0 {
				if s.Quota > 0 {
					s.Free = min(s.Free, max(0, s.Quota-s.Stored))
				}
				return DirSpace{Free: s.Free, Total: s.Stored + s.Free}, err
			}
		}
		return DirSpace{Free: math.MaxInt64 / 4}, err
	})
	return space.Free, space.Total, err
}

// blocklistTime is how long Ceph refuses a fenced client. Ceph's default of an hour is shorter than an
// outage that leaves a frozen QEMU behind.
const blocklistTime = 30 * 24 * time.Hour

// FenceRBD blocklists the client that holds an image's exclusive lock, so that none of its writes can land
// afterwards, and frees the lock. Only that client can have writes in flight. With watchers, it also
// blocklists every other client that has the image open.
func FenceRBD(ctx context.Context, path string, watchers bool) error {
	pool, _ := rbdPoolOf(path)
	if err := pool.fence(ctx, path, watchers); err != nil {
		return fmt.Errorf("blocklist the earlier clients of %s: %w", path, err)
	}
	return nil
}

func (p RBDPool) fence(ctx context.Context, path string, watchers bool) error {
	seconds := strconv.Itoa(int(blocklistTime / time.Second))
	for blocked := map[string]bool{}; ; {
		var locks []struct{ ID, Locker, Address string }
		if err := p.rbd(ctx, &locks, "lock", "ls", p.image(path)); err != nil {
			return err
		}
		for _, lock := range locks {
			if watchers { // the settings of a pool or an image override the options below
				if err := p.blocklist(ctx, lock.Address, seconds); err != nil {
					return err
				}
			}
			expiry := "--rbd-blocklist-expire-seconds=" + seconds
			if err := p.rbd(ctx, nil, "lock", "rm", "--rbd-blocklist-on-break-lock=true", expiry, p.image(path), lock.ID, lock.Locker); err != nil {
				return err
			}
			blocked[lock.Address] = true
		}
		if !watchers {
			return nil
		}
		var status struct{ Watchers []struct{ Address string } }
		if err := p.rbd(ctx, &status, "status", p.image(path)); err != nil {
			return err
		}
		before := len(blocked)
		for _, watcher := range status.Watchers {
			if blocked[watcher.Address] {
				continue
			}
			if err := p.blocklist(ctx, watcher.Address, seconds); err != nil {
				return err
			}
			blocked[watcher.Address] = true
		}
		if len(blocked) == before { // otherwise a watcher may have taken the lock meanwhile
			return nil
		}
	}
}

func (p RBDPool) blocklist(ctx context.Context, client, seconds string) error {
	_, err := p.tool(ctx, "ceph", "osd", "blocklist", "add", client, seconds).output(ctx, nil)
	return err
}

// CheckMayBlocklist returns an error if Ceph does not let the pool's user fence a client. It blocklists an
// address that is reserved for documentation, for a second.
func (p RBDPool) CheckMayBlocklist(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, volumeQueryTimeout)
	defer cancel()
	if err := p.blocklist(ctx, "192.0.2.1:0/1", "1"); err != nil && strings.Contains(err.Error(), "EACCES") { // the pool's probe reports other errors
		return fmt.Errorf("client.%s may not blocklist clients, which a failover needs; give it the capability mon 'profile rbd'", p.user())
	}
	return nil
}

// CephConfigWithKeys returns this host's Ceph configuration with the keys that the RBD images among paths
// need, or nil if there is no such image. A sandboxed QEMU cannot read the host's keyrings.
func CephConfigWithKeys(ctx context.Context, paths []string) (config []byte, err error) {
	done := map[string]bool{}
	for _, path := range paths {
		pool, ok := rbdPoolOf(path)
		if !ok || done[pool.user()] {
			continue
		}
		if done[pool.user()] = true; config == nil {
			if config, err = os.ReadFile(cephConfigPath()); err != nil {
				return nil, err
			}
		}
		key, err := pool.key(ctx)
		if err != nil {
			return nil, fmt.Errorf("read the Ceph key of client.%s: %w", pool.user(), err)
		}
		if key != "" {
			config = fmt.Appendf(config, "\n[client.%s]\nkey = %s\n", pool.user(), key)
		}
	}
	return config, nil
}

// key looks for the user's key where Ceph would, and returns "" if there is none.
func (p RBDPool) key(ctx context.Context) (string, error) {
	if key, err := p.tool(ctx, "ceph-conf", "--show-config-value", "key").output(ctx, nil); key != "" || err != nil {
		return key, err
	}
	if file, _ := p.tool(ctx, "ceph-conf", "--show-config-value", "keyfile").output(ctx, nil); file != "" {
		key, err := os.ReadFile(file)
		return strings.TrimSpace(string(key)), err
	}
	keyrings, err := p.tool(ctx, "ceph-conf", "--show-config-value", "keyring").output(ctx, nil)
	for keyring := range strings.FieldsFuncSeq(keyrings, func(r rune) bool { return strings.ContainsRune(",; ", r) }) {
		if !IsMissing(keyring) {
			return newStorageTool(ctx, "ceph-common", "ceph-authtool", keyring, "--print-key", "--name", "client."+p.user()).output(ctx, nil)
		}
	}
	return "", err
}

// rbdWriter sends writes to `rbd import-diff`, in Ceph's incremental backup format.
type rbdWriter struct {
	mu    sync.Mutex
	input io.WriteCloser
	wait  func() error
}

func (p RBDPool) openWriter(ctx context.Context, path string) (Writer, error) {
	// With its cache, rbd would exit successfully before the writes have completed.
	tool := p.tool(ctx, "rbd", "import-diff", "--no-progress", "--rbd-cache=false", "--sparse-size", "4M", "-", p.image(path))
	input, err := tool.StdinPipe()
	if err == nil {
		err = tool.explain(ctx, tool.Start())
	}
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", path, err)
	}
	w := &rbdWriter{input: input, wait: sync.OnceValue(func() error {
		if err := tool.explain(ctx, tool.Wait()); err != nil {
			return fmt.Errorf("write to %s: %w", path, err)
		}
		return nil
	})}
	return w, w.send([]byte("rbd diff v1\n"))
}

func (w *rbdWriter) send(parts ...[]byte) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, part := range parts {
		if _, err := w.input.Write(part); err != nil {
			return cmp.Or(w.wait(), err)
		}
	}
	return nil
}

func (w *rbdWriter) WriteAt(data []byte, off int64) (int, error) {
	header := binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64([]byte{'w'}, uint64(off)), uint64(len(data)))
	if err := w.send(header, data); err != nil {
		return 0, err
	}
	return len(data), nil
}

func (w *rbdWriter) Close() error { return cmp.Or(w.send([]byte{'e'}), w.input.Close(), w.wait()) }

// opensRBD reports whether a json: filename for QEMU refers to an RBD image.
func opensRBD(name string) bool { return strings.Contains(name, `"driver":"rbd"`) }

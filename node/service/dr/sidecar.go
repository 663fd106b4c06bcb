package dr

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/node/events"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/node/state"
	"vmctl/store/durable"
	"vmctl/vm"
	"vmctl/vm/disk"
)

// Sidecar files repeat, beside a guest's disks and beside its points, what the database says about them.
const (
	claimFileName   = "dr-claim" // in a guest's directory
	claimFilePrefix = "claim-"   // in a source's repository, followed by the guest's UUID
	sourceFileName  = "source"   // in a source's repository

	sidecarTimeout = 2 * time.Second
	// sidecarRecheck is how long a file in a repository is believed to be as it was written.
	sidecarRecheck = 10 * time.Minute
)

// claimFile says which site holds a guest.
type claimFile struct {
	Claim   offsite.Claim    `msgpack:"claim"`
	Name    string           `msgpack:"name"`
	RPO     time.Duration    `msgpack:"rpo,omitempty"`
	Enabled *records.DRGuest `msgpack:"enabled,omitempty"`
}

func (st standing) claimFile() claimFile {
	file := claimFile{Claim: st.claim, Name: st.name(), RPO: st.rpo(), Enabled: st.enabled}
	if st.enabled == nil && st.progress != nil {
		file.RPO = st.progress.RPO // also while the source is not accepted again
	}
	return file
}

func guestDir(stateDir, id string) string { return vm.NewLayout(stateDir, "", "", id).State }

// encodeSidecar returns the SHA-256 of a value's encoding, followed by that encoding.
func encodeSidecar(value any) []byte {
	var content bytes.Buffer
	_ = msgpack.NewEncoder(&content).SetSortMapKeys(true).Encode(value) // plain data always encodes
	sum := sha256.Sum256(content.Bytes())
	return append(sum[:], content.Bytes()...)
}

func readSidecar[T any](path string) (value T, _ error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return value, err
	}

	content := data[min(len(data), sha256.Size):]
	sum := sha256.Sum256(content)
	if !bytes.HasPrefix(data, sum[:]) {
		return value, fmt.Errorf("%s is damaged", path)
	}
	err = msgpack.Unmarshal(content, &value)
	return value, err
}

// writeSidecar does nothing if the file is current, or if its directory does not exist.
func writeSidecar(path string, data []byte) error {
	old, _ := os.ReadFile(path)
	if bytes.Equal(old, data) || disk.IsMissing(filepath.Dir(path)) {
		return nil
	}

	return durable.FileSystem{}.WriteFile(path, data)
}

// errDatabaseIsBehind means that a file has a later claim than the database, as after that was restored from a backup.
var errDatabaseIsBehind = errors.New("the database has an earlier claim")

func writeClaimFile(path string, file claimFile) error {
	old, err := readSidecar[claimFile](path)
	if err == nil && old.Claim.Compare(file.Claim) > 0 {
		return errDatabaseIsBehind
	}
	return writeSidecar(path, encodeSidecar(file))
}

// sidecars writes the sidecar files of this node.
type sidecars struct {
	node          string
	lifetime      context.Context            // the agent's
	repositoryDir func(source string) string // "" if this node has not opened one

	byPath sync.Map // savedSidecar, which spares the drives of the repositories a read of each file on every tick
}

type savedSidecar struct {
	sum [sha256.Size]byte
	at  time.Time
}

func (c *sidecars) writeIfChanged(path string, value any, write func() error) error {
	sum := [sha256.Size]byte(encodeSidecar(value))
	entry, _ := c.byPath.Load(path)
	last, _ := entry.(savedSidecar)
	if last.sum == sum && time.Since(last.at) < sidecarRecheck {
		return nil
	}

	err := write()
	if err == nil {
		c.byPath.Store(path, savedSidecar{sum, time.Now()})
	}
	return err
}

// withinTimeout runs the calls for one directory in turn, and does not wait for a drive that hangs.
func (c *sidecars) withinTimeout(dir string, do func() error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(c.lifetime), sidecarTimeout)
	defer cancel()
	_, err := disk.WithinDeadline(ctx, "the claims in "+dir, func() (struct{}, error) { return struct{}{}, do() })
	return err
}

// saveClaim brings a guest's claim files on this node up to date.
func (c *sidecars) saveClaim(st standing) error {
	var withDisks, withPoints error
	file := st.claimFile()
	if st.hasOwnGuest() && !disk.IsMissing(st.dir) {
		withDisks = c.withinTimeout(st.dir, func() error {
			return st.guest.WithRecordWritesBlocked(func(now state.State) error {
				if now.Removed() {
					return nil
				}
				return writeClaimFile(filepath.Join(st.dir, claimFileName), file)
			})
		})
	}

	dir := c.repositoryDir(st.claim.Site)
	if dir != "" && st.source != nil {
		path := filepath.Join(dir, claimFilePrefix+st.id)
		withPoints = c.writeIfChanged(path, file, func() error {
			return c.withinTimeout(dir, func() error { return writeClaimFile(path, file) })
		})
	}
	return errors.Join(withDisks, withPoints)
}

func (c *sidecars) saveSource(name string, source records.DRSource) error {
	dir := c.repositoryDir(name)
	if dir == "" || source.Node != c.node {
		return nil
	}

	source.TokenHash = ""
	path := filepath.Join(dir, sourceFileName)
	return c.writeIfChanged(path, source, func() error {
		return c.withinTimeout(dir, func() error { return writeSidecar(path, encodeSidecar(source)) })
	})
}

// keepSidecars writes what other nodes and earlier releases have stored, and replaces damaged files.
func (s *Service) keepSidecars() {
	var failure error
	all, _ := s.claims.standings() // Run reports an error
	for _, st := range all {
		err := s.sidecars.saveClaim(st)
		if errors.Is(err, errDatabaseIsBehind) {
			err = s.recallClaim(st.id, st.claim.Site)
		}
		failure = cmp.Or(failure, err)
	}

	sources, _ := s.sources.All()
	for name, source := range sources {
		failure = cmp.Or(failure, s.sidecars.saveSource(name, source))
	}
	if failure != nil {
		s.Journal.RecordThrottled(events.Warning, "dr-damaged", "", "cannot store beside the disks and points which site holds a guest: "+describe(failure))
	}
}

package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm/redact"
)

// listTimeout limits how long a listing or status query waits for a target.
const lookBound = 20 * time.Second

// URL schemes of backup targets.
const (
	directoryKind = "dir:"
	bucketKind    = "s3:"
)

// newBackend returns the storage backend for a target's record. It performs no I/O.
func locate(p records.BackupPlace) (repository.Place, error) {
	path, isDirectory := strings.CutPrefix(p.URL, directoryKind)
	switch {
	case isDirectory && !filepath.IsAbs(path):
		return nil, api.Errorf(api.Usage, "%s: the path of a directory begins with a slash", p.URL).WithHint("Such as dir:/mnt/nas/vmctl.")
	case isDirectory:
		return &repository.Directory{Path: filepath.Clean(path), Leave: snapshot.Spare}, nil
	case !strings.HasPrefix(p.URL, bucketKind):
		return nil, api.Errorf(api.Usage, "%q is no place for backups", redact.URL(p.URL)).WithHint("Use dir:PATH for a directory, or s3:URL for a bucket, such as s3:https://s3.example.com/bucket/site.")
	}
	bucket, err := repository.NewBucket(repository.BucketOptions{URL: p.URL, AccessKey: p.AccessKey, SecretKey: p.SecretKey, SessionToken: p.SessionToken, Region: p.Region, CA: p.CA})
	if err != nil {
		return nil, api.Errorf(api.Usage, "%v", err)
	}
	return bucket, nil
}

// repositoryCache opens the repositories of backup targets and keeps them open, so that each index
// is read only once.
type Openers struct {
	mu     sync.Mutex
	open   map[string]opened // by target name
	writer func(context.Context) (string, error)
}

// repositories returns the repository cache. The cache identifies this node to each repository by
// the writer ID of the local snapshot store, so that the agent can continue at once after a power
// failure.
func (b *Backups) opens() *Openers {
	b.open.mu.Lock()
	defer b.open.mu.Unlock()
	b.open.writer = b.Snapshots.Local.Writer
	return &b.open
}

func (o *Openers) options(ctx context.Context, key string) repository.Options {
	o.mu.Lock()
	writer := o.writer
	o.mu.Unlock()
	name, err := writer(ctx)
	if err != nil { // callers that need the local store report this error
		name = ""
	}
	return repository.Options{Key: []byte(key), Dense: true, Writer: name, Catalog: true, Label: label}
}

type opened struct {
	by         records.BackupPlace
	place      repository.Place
	header     []byte // detects that another disk was rotated in
	repository *repository.Repository
}

func (o *Openers) get(ctx context.Context, p records.BackupPlace) (*repository.Repository, error) {
	known, err := o.known(ctx, p)
	return known.repository, err
}

// backend returns the storage backend through which the target's repository was opened.
func (o *Openers) place(ctx context.Context, p records.BackupPlace) (repository.Place, error) {
	known, err := o.known(ctx, p)
	return known.place, err
}

// withQuota wraps backend to enforce the target's size limit, if it has one.
func bound(p records.BackupPlace, place repository.Place) repository.Place {
	if p.Limit <= 0 {
		return place
	}
	return repository.New(place, p.Limit)
}

func (o *Openers) known(ctx context.Context, p records.BackupPlace) (opened, error) {
	o.mu.Lock()
	known := o.open[p.Name]
	o.mu.Unlock()
	place, err := locate(p)
	if err != nil {
		return opened{}, err
	}
	if known.by == p {
		if now, err := repository.Header(ctx, place); err != nil {
			return opened{}, err
		} else if bytes.Equal(now, known.header) {
			return known, nil
		}
	}
	place = bound(p, place)
	r, err := o.openByAnyKey(ctx, p, place)
	if err != nil {
		return opened{}, err
	}
	return o.keep(ctx, p, place, r)
}

// openByAnyKey tries each of the target's keys, because rotating disks may be encrypted with
// different keys.
func (o *Openers) openByAnyKey(ctx context.Context, p records.BackupPlace, place repository.Place) (r *repository.Repository, err error) {
	for _, key := range keysOf(p) {
		if r, err = repository.Open(ctx, place, o.options(ctx, key)); !errors.Is(err, repository.ErrKey) {
			break
		}
	}
	return r, err
}

// targetKeys returns the target's encryption keys, most recently added first.
func keysOf(p records.BackupPlace) []string {
	return append([]string{p.Key}, strings.FieldsFunc(p.OtherKeys, func(c rune) bool { return c == 0 })...)
}

func (o *Openers) keep(ctx context.Context, p records.BackupPlace, place repository.Place, r *repository.Repository) (opened, error) {
	now, err := repository.Header(ctx, place)
	if err != nil {
		return opened{}, err
	}
	if !bytes.Contains(now, []byte(r.ID())) { // data encrypted under the overwritten header would be unreadable
		return opened{}, api.Errorf(api.Conflict, "another host has made %s ready at the same moment", place).WithHint("Try again, with the key that it was given.")
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.open == nil {
		o.open = map[string]opened{}
	}
	o.open[p.Name] = opened{p, place, now, r}
	return o.open[p.Name], nil
}

func (o *Openers) shelf(ctx context.Context, p records.BackupPlace) (*snapshot.Shelf, error) {
	r, err := o.get(ctx, p)
	if err != nil {
		return nil, err
	}
	return snapshot.NewShelf(r), nil
}

// openOrInit opens the target's repository, or initializes one if none exists. If a new repository
// has no key, openOrInit generates a key and stores it in p. With anyKey, the target's other keys
// are tried too.
func (o *Openers) make(ctx context.Context, p *records.BackupPlace, anyKey bool) (made bool, err error) {
	place, err := locate(*p)
	if err != nil {
		return false, err
	}
	options := o.options(ctx, p.Key)
	r, err := repository.Open(ctx, bound(*p, place), options)
	if typed := cmp.Or(typedKey(p.Key), strings.TrimSpace(p.Key)); errors.Is(err, repository.ErrKey) && typed != "" {
		options.Key = []byte(typed)
		if opened, failed := repository.Open(ctx, bound(*p, place), options); failed == nil {
			p.Key, r, err = typed, opened, nil
		}
	}
	if errors.Is(err, repository.ErrKey) && anyKey {
		r, err = o.openByAnyKey(ctx, *p, bound(*p, place))
	}
	if errors.Is(err, repository.ErrAway) {
		if err := isEmpty(ctx, place); err != nil {
			return false, err
		}
		if p.Key == "" {
			p.Key = repository.NewKey()
		}
		options.Key = []byte(p.Key)
		made, place = true, bound(*p, place)
		r, err = repository.Init(ctx, place, options)
	}
	if err != nil {
		return false, err
	}
	_, err = o.keep(ctx, *p, place, r)
	return made, err
}

// checkEmpty fails if a new repository cannot be created in backend. A directory must exist and be
// empty.
func isEmpty(ctx context.Context, place repository.Place) error {
	directory, ok := place.(*repository.Directory)
	if !ok { // a bucket may also hold unrelated objects
		return place.List(ctx, "snapshots/", func(string, int64) error { return nil })
	}
	entries, err := os.ReadDir(directory.Path)
	if errors.Is(err, fs.ErrNotExist) {
		return api.Errorf(api.NotFound, "there is no directory %s", directory.Path).WithHint("If a disk or share is to be there, mount it. Else make the directory.")
	}
	if err != nil {
		return err
	}
	for _, entry := range entries {
		if entry.Name() != "lost+found" {
			return api.Errorf(api.Conflict, "%s has other files, such as %s, and no backups", directory.Path, entry.Name()).WithHint("Use an empty directory, such as one below it.")
		}
	}
	return nil
}

// targetError converts an error from a backup target into an API error with a hint.
func explain(what string, err error) error {
	var said *api.Error
	switch {
	case err == nil, errors.Is(err, context.Canceled):
		return err
	case errors.As(err, &said):
		return &api.Error{Code: said.Code, Message: what + ": " + said.Message, Hint: said.Hint}
	case len(snapshot.Unreadable(err)) > 0:
		return api.Errorf(api.Failed, "%s: %v", what, err).WithHint("If you have no good copy of that file, remove it: %s.", removal(snapshot.Unreadable(err)[0]))
	case errors.Is(err, repository.ErrKey):
		return api.Errorf(api.Usage, "%s: %v", what, err).WithHint("Give the file with the right key: --key-file FILE.")
	case errors.Is(err, repository.ErrUntrusted):
		return api.Errorf(api.Unreachable, "%s: %v", what, err).WithHint("If the server has a private CA, give its certificate: `vmctl backup place add NAME URL --ca-file FILE`.")
	case errors.Is(err, repository.ErrToken):
		return api.Errorf(api.Failed, "%s: %v", what, err).WithHint("Run `vmctl backup place add NAME URL` again with new credentials. Its backups and plans stay.")
	case errors.Is(err, repository.ErrAway), errors.Is(err, context.DeadlineExceeded):
		return api.Errorf(api.Unreachable, "%s: %v", what, err)
	case errors.Is(err, syscall.EROFS):
		return api.Errorf(api.Conflict, "%s: the place is read-only", what).WithHint("Its backups can be restored as it is. For anything else, mount it for writing, and look at `dmesg`: a file system with errors becomes read-only.")
	case errors.Is(err, repository.ErrFull):
		return api.Errorf(api.Conflict, "%s: %v", what, err).WithHint("Remove old backups with `vmctl backup prune`, or give the place more room.")
	}
	return api.Errorf(api.Failed, "%s: %v", what, err)
}

// oneLine returns the text of err with all whitespace collapsed to single spaces.
func oneLine(err error) string {
	return strings.Join(strings.Fields(fmt.Sprint(err)), " ")
}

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
const listTimeout = 20 * time.Second

// URL schemes of backup targets.
const (
	directoryScheme = "dir:"
	bucketScheme    = "s3:"
)

// newBackend returns the storage backend for a target's record. It performs no I/O.
func newBackend(p records.BackupTarget) (repository.Backend, error) {
	path, isDirectory := strings.CutPrefix(p.URL, directoryScheme)
	switch {
	case isDirectory && !filepath.IsAbs(path):
		return nil, api.Errorf(api.Usage, "%s: the directory must be an absolute path", p.URL).WithHint("For example dir:/mnt/nas/vmctl.")
	case isDirectory:
		return &repository.DirectoryBackend{Path: filepath.Clean(path), ReservedBytesFor: snapshot.ReservedFreeBytes}, nil
	case !strings.HasPrefix(p.URL, bucketScheme):
		return nil, api.Errorf(api.Usage, "%q is not a valid backup target", redact.URL(p.URL)).WithHint("Use dir:PATH for a directory, or s3:URL for a bucket, such as s3:https://s3.example.com/bucket/site.")
	}
	bucket, err := repository.NewS3Backend(repository.S3BackendOptions{URL: p.URL, AccessKey: p.AccessKey, SecretKey: p.SecretKey, SessionToken: p.SessionToken, Region: p.Region, CA: p.CA})
	if err != nil {
		return nil, api.Errorf(api.Usage, "%v", err)
	}
	return bucket, nil
}

// repositoryCache opens the repositories of backup targets and keeps them open, so that each index
// is read only once.
type repositoryCache struct {
	mu     sync.Mutex
	open   map[string]cachedRepository // by target name
	writer func(context.Context) (string, error)
}

// repositories returns the cache of open backup repositories. This node labels its locks in them
// with the ID of its local snapshot store. That ID survives a power failure, so a restarted agent
// recognizes its old locks as stale and need not wait for them to expire.
func (b *Manager) repositories() *repositoryCache {
	b.repos.mu.Lock()
	defer b.repos.mu.Unlock()
	b.repos.writer = b.Snapshots.LocalStore.LockOwnerID
	return &b.repos
}

func (o *repositoryCache) options(ctx context.Context, key string) repository.Options {
	o.mu.Lock()
	writer := o.writer
	o.mu.Unlock()
	name, err := writer(ctx)
	if err != nil { // the ID of the local snapshot store is unavailable, so take locks anonymously
		name = ""
	}
	return repository.Options{Key: []byte(key), HighCompression: true, LockOwnerID: name, MaintainCatalog: true, CatalogLabel: catalogLabel}
}

type cachedRepository struct {
	target     records.BackupTarget
	backend    repository.Backend
	header     []byte // the repository's header; a change means that another disk is mounted at the target's path
	repository *repository.Repository
}

func (o *repositoryCache) get(ctx context.Context, p records.BackupTarget) (*repository.Repository, error) {
	cached, err := o.load(ctx, p)
	return cached.repository, err
}

// backend returns the storage backend through which the target's repository was opened.
func (o *repositoryCache) backend(ctx context.Context, p records.BackupTarget) (repository.Backend, error) {
	cached, err := o.load(ctx, p)
	return cached.backend, err
}

// withQuota wraps backend to enforce the target's size limit, if it has one.
func withQuota(p records.BackupTarget, backend repository.Backend) repository.Backend {
	if p.Limit <= 0 {
		return backend
	}
	return repository.NewQuotaBackend(backend, p.Limit)
}

func (o *repositoryCache) load(ctx context.Context, p records.BackupTarget) (cachedRepository, error) {
	o.mu.Lock()
	cached := o.open[p.Name]
	o.mu.Unlock()
	backend, err := newBackend(p)
	if err != nil {
		return cachedRepository{}, err
	}
	if cached.target == p {
		if header, err := repository.HeaderJSON(ctx, backend); err != nil {
			return cachedRepository{}, err
		} else if bytes.Equal(header, cached.header) {
			return cached, nil
		}
	}
	backend = withQuota(p, backend)
	r, err := o.openByAnyKey(ctx, p, backend)
	if err != nil {
		return cachedRepository{}, err
	}
	return o.add(ctx, p, backend, r)
}

// openByAnyKey opens a target's repository with whichever of the target's encryption keys fits. A
// target can have several keys, because the user may swap removable disks at its path.
func (o *repositoryCache) openByAnyKey(ctx context.Context, p records.BackupTarget, backend repository.Backend) (r *repository.Repository, err error) {
	for _, key := range targetKeys(p) {
		if r, err = repository.Open(ctx, backend, o.options(ctx, key)); !errors.Is(err, repository.ErrWrongKey) {
			break
		}
	}
	return r, err
}

// targetKeys returns the target's encryption keys, most recently added first.
func targetKeys(p records.BackupTarget) []string {
	return append([]string{p.Key}, strings.FieldsFunc(p.OtherKeys, func(c rune) bool { return c == 0 })...)
}

func (o *repositoryCache) add(ctx context.Context, p records.BackupTarget, backend repository.Backend, r *repository.Repository) (cachedRepository, error) {
	header, err := repository.HeaderJSON(ctx, backend)
	if err != nil {
		return cachedRepository{}, err
	}
	if !bytes.Contains(header, []byte(r.ID())) { // another host overwrote the header, so data written through r would be unreadable
		return cachedRepository{}, api.Errorf(api.Conflict, "another host initialized %s at the same time", backend).WithHint("Try again with the key that the other host used.")
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.open == nil {
		o.open = map[string]cachedRepository{}
	}
	o.open[p.Name] = cachedRepository{p, backend, header, r}
	return o.open[p.Name], nil
}

func (o *repositoryCache) store(ctx context.Context, p records.BackupTarget) (*snapshot.Store, error) {
	r, err := o.get(ctx, p)
	if err != nil {
		return nil, err
	}
	return snapshot.NewStore(r), nil
}

// openOrInit opens the target's repository, or initializes one if none exists. If a new repository
// has no key, openOrInit generates a key and stores it in p. With anyKey, the target's other keys
// are tried too.
func (o *repositoryCache) openOrInit(ctx context.Context, p *records.BackupTarget, anyKey, dryRun bool) (created bool, err error) {
	backend, err := newBackend(*p)
	if err != nil {
		return false, err
	}
	options := o.options(ctx, p.Key)
	r, err := repository.Open(ctx, withQuota(*p, backend), options)
	if normalized := cmp.Or(normalizeKey(p.Key), strings.TrimSpace(p.Key)); errors.Is(err, repository.ErrWrongKey) && normalized != "" {
		options.Key = []byte(normalized)
		if repo, failed := repository.Open(ctx, withQuota(*p, backend), options); failed == nil {
			p.Key, r, err = normalized, repo, nil
		}
	}
	if errors.Is(err, repository.ErrWrongKey) && anyKey {
		r, err = o.openByAnyKey(ctx, *p, withQuota(*p, backend))
	}
	if errors.Is(err, repository.ErrUnreachable) {
		if err := checkEmpty(ctx, backend); err != nil || dryRun {
			return false, err
		}
		if p.Key == "" {
			p.Key = repository.NewKey()
		}
		options.Key = []byte(p.Key)
		created, backend = true, withQuota(*p, backend)
		r, err = repository.Init(ctx, backend, options)
	}
	if err != nil || dryRun {
		return false, err
	}
	_, err = o.add(ctx, *p, backend, r)
	return created, err
}

// checkEmpty fails if a new repository cannot be created in backend. A directory must exist and be
// empty.
func checkEmpty(ctx context.Context, backend repository.Backend) error {
	directory, ok := backend.(*repository.DirectoryBackend)
	if !ok { // a bucket may also hold unrelated objects
		return backend.List(ctx, "snapshots/", func(string, int64) error { return nil })
	}
	entries, err := os.ReadDir(directory.Path)
	if errors.Is(err, fs.ErrNotExist) {
		return api.Errorf(api.NotFound, "there is no directory %s", directory.Path).WithHint("If a disk or share belongs there, mount it. Otherwise create the directory.")
	}
	if err != nil {
		return err
	}
	for _, entry := range entries {
		if entry.Name() != "lost+found" {
			return api.Errorf(api.Conflict, "%s has other files, such as %s, and no backups", directory.Path, entry.Name()).WithHint("Use an empty directory, such as a new subdirectory.")
		}
	}
	return nil
}

// targetError converts an error from a backup target into an API error with a hint.
func targetError(op string, err error) error {
	var apiErr *api.Error
	switch {
	case err == nil, errors.Is(err, context.Canceled):
		return err
	case errors.As(err, &apiErr):
		return &api.Error{Code: apiErr.Code, Message: op + ": " + apiErr.Message, Hint: apiErr.Hint}
	case len(snapshot.UnreadableSnapshotKeys(err)) > 0:
		return api.Errorf(api.Failed, "%s: %v", op, err).WithHint("If you have no good copy of that file, remove it: %s.", removeDamagedCommand(snapshot.UnreadableSnapshotKeys(err)[0]))
	case errors.Is(err, repository.ErrWrongKey):
		return api.Errorf(api.Usage, "%s: %v", op, err).WithHint("Specify the file with the right key: --key-file FILE.")
	case errors.Is(err, repository.ErrUntrustedCert):
		return api.Errorf(api.Unreachable, "%s: %v", op, err).WithHint("If the server has a private CA, give its certificate: `vmctl backup target add NAME URL --ca-file FILE`.")
	case errors.Is(err, repository.ErrSessionToken):
		return api.Errorf(api.Failed, "%s: %v", op, err).WithHint("Run `vmctl backup target add NAME URL` again with new credentials. The target's backups and plans are preserved.")
	case errors.Is(err, repository.ErrUnreachable), errors.Is(err, context.DeadlineExceeded):
		return api.Errorf(api.Unreachable, "%s: %v", op, err)
	case errors.Is(err, syscall.EROFS):
		return api.Errorf(api.Conflict, "%s: the target is read-only", op).WithHint("Its backups can still be restored. For anything else, mount it read-write, and check `dmesg`: a file system with errors becomes read-only.")
	case errors.Is(err, repository.ErrFull):
		return api.Errorf(api.Conflict, "%s: %v", op, err).WithHint("Remove old backups with `vmctl backup prune`, or give the target more space.")
	}
	return api.Errorf(api.Failed, "%s: %v", op, err)
}

// oneLine returns the text of err with all whitespace collapsed to single spaces.
func oneLine(err error) string {
	return strings.Join(strings.Fields(fmt.Sprint(err)), " ")
}

package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/node/records"
	"vmctl/node/throttle"
	"vmctl/snapshot"
	"vmctl/snapshot/repository"
)

// Repositories opens the repositories of backup targets and keeps them open, so that each index is read only once.
type Repositories struct {
	catalog   *Catalog
	local     *snapshot.LocalStore
	links     *throttle.Links
	openOther OpenStoreFunc

	mu   sync.Mutex
	open map[string]cachedRepository // by target name

	locked sync.Map // target name -> cachedBucket
}

// cachedBucket outlives a repository that cannot be opened any more, whose locks matter most.
type cachedBucket struct {
	target records.BackupTarget
	bucket *repository.LockedBucket
}

// lockedBucket returns the backend of a target with a lock. It is shared, because it remembers which locks it has set.
func (rp *Repositories) lockedBucket(p records.BackupTarget) (*repository.LockedBucket, error) {
	p.Key, p.OtherKeys = "", ""
	stored, _ := rp.locked.Load(p.Name)
	cached, isCached := stored.(cachedBucket)
	if isCached && cached.target == p {
		return cached.bucket, nil
	}

	bucket, err := backupconfig.NewBucket(p, rp.links)
	if err != nil {
		return nil, err
	}
	cached = cachedBucket{target: p, bucket: bucket.WithLock(p.Lock)}
	rp.locked.Store(p.Name, cached)
	rp.mu.Lock()
	defer rp.mu.Unlock()
	delete(rp.open, p.Name) // that repository writes through the former backend
	return cached.bucket, nil
}

func (rp *Repositories) newBackend(p records.BackupTarget) (repository.Backend, error) {
	if p.Lock > 0 {
		return rp.lockedBucket(p)
	}
	return backupconfig.NewPacedBackend(p, rp.links)
}

// OpenStoreFunc opens a store that is no backup target. It returns nil for a name that it does not know.
type OpenStoreFunc func(ctx context.Context, name string) (*snapshot.Store, error)

// NewRepositories returns the Repositories of a node whose own snapshot store is local. links paces the uploads to buckets. Both
// it and openOther may be nil.
func NewRepositories(catalog *Catalog, local *snapshot.LocalStore, links *throttle.Links, openOther OpenStoreFunc) *Repositories {
	return &Repositories{catalog: catalog, local: local, links: links, openOther: openOther, open: map[string]cachedRepository{}}
}

// options labels this node's locks in a repository with the ID of its local snapshot store. That ID survives a power
// failure, so a restarted agent recognizes its old locks as stale and need not wait for them to expire.
func (rp *Repositories) options(ctx context.Context, key string) repository.Options {
	name, err := rp.local.LockOwnerID(ctx)
	if err != nil { // the ID of the local snapshot store is unavailable, so take locks anonymously
		name = ""
	}
	return repository.Options{
		Key: []byte(key), HighCompression: true, LockOwnerID: name, MaintainCatalog: true, CatalogLabel: catalogLabel, FindSpare: rp.local.FindSpare,
	}
}

type cachedRepository struct {
	target     records.BackupTarget
	backend    repository.Backend
	header     []byte // the repository's header; a change means that another disk is mounted at the target's path
	repository *repository.Repository
	store      *snapshot.Store // of repository; it keeps the decoded records
	keyInUse   string
}

func (rp *Repositories) get(ctx context.Context, p records.BackupTarget) (*repository.Repository, error) {
	cached, err := rp.load(ctx, p)
	return cached.repository, err
}

// backend returns the storage backend through which the target's repository was opened.
func (rp *Repositories) backend(ctx context.Context, p records.BackupTarget) (repository.Backend, error) {
	cached, err := rp.load(ctx, p)
	return cached.backend, err
}

// withQuota wraps backend to enforce the target's size limit, if it has one.
func withQuota(p records.BackupTarget, backend repository.Backend) repository.Backend {
	if p.Limit <= 0 {
		return backend
	}
	return repository.NewQuotaBackend(backend, p.Limit)
}

func (rp *Repositories) load(ctx context.Context, p records.BackupTarget) (cachedRepository, error) {
	cached, err := rp.reuseOrOpen(ctx, p)
	if p.Lock > 0 && errors.Is(err, repository.ErrNoRepository) {
		return cached, fmt.Errorf("%w: the repository in %s has been deleted; %s", repository.ErrUnreachable, p.URL, deletedAdvice(p))
	}
	return cached, err
}

// deletedAdvice says how to get at the locked backups of a deleted repository.
func deletedAdvice(p records.BackupTarget) string {
	return fmt.Sprintf("to restore its backups, run `vmctl backup target add before %s --as-of TIME --key-file FILE --credentials FILE` "+
		"with a time before that, and use another prefix for new ones", p.URL)
}

func (rp *Repositories) reuseOrOpen(ctx context.Context, p records.BackupTarget) (cachedRepository, error) {
	p = rp.withCurrentKeys(p)
	rp.mu.Lock()
	cached := rp.open[p.Name]
	rp.mu.Unlock()
	if cached.target == p && backupconfig.IsPast(p.URL) { // the past does not change, and is costly to list
		return cached, nil
	}
	backend, err := rp.newBackend(p)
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
	r, key, err := rp.openByAnyKey(ctx, p, backend)
	if errors.Is(err, repository.ErrWrongKey) && rp.withCurrentKeys(p) != p {
		return rp.reuseOrOpen(ctx, p)
	}
	if err != nil {
		return cachedRepository{}, err
	}
	return rp.add(ctx, p, backend, r, key)
}

// withCurrentKeys updates a record that a job has read before the target's key was changed.
func (rp *Repositories) withCurrentKeys(p records.BackupTarget) records.BackupTarget {
	if now, err := rp.catalog.target(p.Name); err == nil && now.URL == p.URL && slices.Contains(now.Keys(), p.Key) {
		p.Key, p.OtherKeys = now.Key, now.OtherKeys
	}
	return p
}

// lastKeyInUse returns the key that has last opened the named target.
func (rp *Repositories) lastKeyInUse(targetName string) string {
	rp.mu.Lock()
	defer rp.mu.Unlock()
	return rp.open[targetName].keyInUse
}

// openByAnyKey opens a target's repository with whichever of the target's encryption keys fits. A
// target can have several keys, because the user may swap removable disks at its path.
func (rp *Repositories) openByAnyKey(ctx context.Context, p records.BackupTarget, from repository.Backend) (r *repository.Repository, key string, err error) {
	for _, key = range p.Keys() {
		if r, err = repository.Open(ctx, from, rp.options(ctx, key)); !errors.Is(err, repository.ErrWrongKey) {
			break
		}
	}
	return r, key, err
}

// isEarlierKey reports whether text is, in any spelling, a key that the target had before its current one.
func isEarlierKey(p records.BackupTarget, text string) bool {
	return p.Key != "" && text != p.Key && slices.ContainsFunc(p.Keys()[1:], func(key string) bool {
		return key == text || key == strings.TrimSpace(text) || key == normalizeKey(text)
	})
}

// keysExcept returns the value of OtherKeys for a target whose key becomes key.
func keysExcept(p records.BackupTarget, key string) string {
	return strings.Join(slices.DeleteFunc(p.Keys(), func(other string) bool { return other == key }), "\x00")
}

func (rp *Repositories) add(ctx context.Context, p records.BackupTarget, backend repository.Backend, r *repository.Repository, key string,
) (cachedRepository, error) {
	header, err := repository.HeaderJSON(ctx, backend)
	if err != nil {
		return cachedRepository{}, err
	}
	if !bytes.Contains(header, []byte(r.ID())) { // another host overwrote the header, so data written through r would be unreadable
		return cachedRepository{}, api.Errorf(api.Conflict, "another host initialized %s at the same time", backend).
			WithHint("Try again with the key that the other host used.")
	}
	if header, err = r.HeaderJSON(); err != nil { // if the key has changed since r was opened, the next call must notice
		return cachedRepository{}, err
	}
	rp.mu.Lock()
	defer rp.mu.Unlock()
	rp.open[p.Name] = cachedRepository{p, backend, header, r, snapshot.NewStore(r), key}
	return rp.open[p.Name], nil
}

func (rp *Repositories) store(ctx context.Context, p records.BackupTarget) (*snapshot.Store, error) {
	cached, err := rp.load(ctx, p)
	return cached.store, err
}

// openOrInit opens the target's repository, or initializes one if none exists. If a new repository
// has no key, openOrInit generates a key and stores it in p. With anyKey, the target's other keys
// and the retired ones are tried too.
func (rp *Repositories) openOrInit(ctx context.Context, p *records.BackupTarget, anyKey, dryRun bool) (created bool, err error) {
	backend, err := rp.newBackend(*p)
	if err != nil {
		return false, err
	}
	limited := withQuota(*p, backend)
	options := rp.options(ctx, p.Key)
	r, err := repository.Open(ctx, limited, options)
	if normalized := cmp.Or(normalizeKey(p.Key), strings.TrimSpace(p.Key)); errors.Is(err, repository.ErrWrongKey) && normalized != "" {
		options.Key = []byte(normalized)
		if repo, failed := repository.Open(ctx, limited, options); failed == nil {
			p.Key, r, err = normalized, repo, nil
		}
	}
	keyInUse := p.Key
	if errors.Is(err, repository.ErrWrongKey) && anyKey {
		r, keyInUse, err = rp.openByAnyKey(ctx, *p, limited)
	}
	if errors.Is(err, repository.ErrWrongKey) && anyKey {
		r, keyInUse, err = rp.openByRetiredKey(ctx, p, limited, err)
	}
	if errors.Is(err, repository.ErrUnreachable) && !backupconfig.IsPast(p.URL) {
		if err := checkEmpty(ctx, backend); err != nil {
			return false, err
		}
		if err := checkNoneDeleted(ctx, *p, backend); err != nil || dryRun {
			return false, err
		}
		if p.Key == "" {
			p.Key = repository.NewKey()
		}
		options.Key, keyInUse = []byte(p.Key), p.Key
		created = true
		r, err = repository.Init(ctx, limited, options)
	}
	if err != nil || dryRun {
		return false, err
	}
	_, err = rp.add(ctx, *p, limited, r, keyInUse)
	return created, err
}

// openByRetiredKey opens a repository with a key that a target has had before, and gives p that key. It returns wrongKey if none fits.
func (rp *Repositories) openByRetiredKey(ctx context.Context, p *records.BackupTarget, from repository.Backend, wrongKey error,
) (_ *repository.Repository, key string, _ error) {
	keys, err := rp.catalog.retiredKeys(p.URL)
	if err != nil {
		return nil, "", err
	}

	for _, key := range keys {
		r, err := repository.Open(ctx, from, rp.options(ctx, key))
		if errors.Is(err, repository.ErrWrongKey) {
			continue
		}
		if p.Key == "" {
			p.Key = key
		} else {
			p.OtherKeys = strings.Join(append(p.Keys()[1:], key), "\x00")
		}
		return r, key, err
	}
	return nil, "", wrongKey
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
		return api.Errorf(api.NotFound, "there is no directory %s", directory.Path).
			WithHint("If a disk or share belongs there, mount it. Otherwise create the directory.")
	}
	if err != nil {
		return err
	}
	for _, entry := range entries {
		if entry.Name() != "lost+found" {
			return api.Errorf(api.Conflict, "%s has other files, such as %s, and no backups", directory.Path, entry.Name()).
				WithHint("Use an empty directory, such as a new subdirectory.")
		}
	}
	return nil
}

// checkNoneDeleted keeps a new repository from replacing a locked one that was deleted. The new one would miss nothing, so the alarm
// would end, and the locks of the former backups too.
func checkNoneDeleted(ctx context.Context, p records.BackupTarget, backend repository.Backend) error {
	bucket, isLocked := backend.(*repository.LockedBucket)
	if !isLocked {
		return nil
	}

	hasHeld, err := bucket.HasHeldSnapshots(ctx)
	if err != nil || !hasHeld {
		return err
	}
	return api.Errorf(api.Unsafe, "the repository in %s has been deleted, and a new one would end the locks of its backups; %s", p.URL, deletedAdvice(p))
}

// targetError converts an error from a backup target into an API error with a hint.
func targetError(op string, err error) error {
	var apiErr *api.Error
	switch {
	case err == nil, errors.Is(err, context.Canceled):
		return err
	case errors.As(err, &apiErr):
		return &api.Error{Code: apiErr.Code, Message: op + ": " + apiErr.Message, Hint: apiErr.Hint, Cause: apiErr.Cause}
	case len(snapshot.UnreadableSnapshotKeys(err)) > 0:
		return api.Errorf(api.Failed, "%s: %v", op, err).
			WithHint("If you have no good copy of that file, remove it: %s.", removeDamagedCommand(snapshot.UnreadableSnapshotKeys(err)[0]))
	case errors.Is(err, repository.ErrWrongKey):
		return api.Errorf(api.Usage, "%s: %v", op, err).WithCause(api.CauseWrongKey).
			WithHint("Give the right key, also after another cluster has changed it: `vmctl backup target add NAME URL --key-file FILE`.")
	case errors.Is(err, repository.ErrHeaderBusy):
		return api.Errorf(api.Conflict, "%s: %v", op, err)
	case errors.Is(err, repository.ErrUntrustedCert):
		return api.Errorf(api.Unreachable, "%s: %v", op, err).
			WithHint("If the server has a private CA, give its certificate: `vmctl backup target add NAME URL --ca-file FILE`.")
	case errors.Is(err, repository.ErrSessionToken):
		return api.Errorf(api.Failed, "%s: %v", op, err).
			WithHint("Run `vmctl backup target add NAME URL` again with new credentials. The target's backups and plans are preserved.")
	case errors.Is(err, repository.ErrUnreachable), errors.Is(err, context.DeadlineExceeded):
		return api.Errorf(api.Unreachable, "%s: %v", op, err)
	case errors.Is(err, repository.ErrNoObjectLock):
		return api.Errorf(api.Conflict, "%s: %v", op, err).
			WithHint("Use a bucket with object lock, and an access key that may set and read retentions, and list and read versions.")
	case errors.Is(err, repository.ErrPastIsReadOnly):
		return api.Errorf(api.Conflict, "%s: %v", op, err).WithHint("Its backups can be restored. For new ones, add another target.")
	case errors.Is(err, syscall.EROFS):
		return api.Errorf(api.Conflict, "%s: the target is read-only", op).
			WithHint("Its backups can still be restored. " +
				"For anything else, mount it read-write, and check `dmesg`: a file system with errors becomes read-only.")
	case errors.Is(err, repository.ErrFull):
		return api.Errorf(api.Conflict, "%s: %v", op, err).WithHint("Remove old backups with `vmctl backup prune`, or give the target more space.")
	}
	return api.Errorf(api.Failed, "%s: %v", op, err)
}

// oneLine returns the text of err with all whitespace collapsed to single spaces.
func oneLine(err error) string {
	return strings.Join(strings.Fields(fmt.Sprint(err)), " ")
}

// OpenTargetStore opens the snapshot store of the named backup target.
func (rp *Repositories) OpenTargetStore(ctx context.Context, targetName string) (*snapshot.Store, error) {
	if rp.openOther != nil {
		if store, err := rp.openOther(ctx, targetName); store != nil || err != nil {
			return store, err
		}
	}
	target, err := rp.catalog.target(targetName)
	if err != nil {
		return nil, err
	}
	return rp.store(ctx, target)
}

// normalizeKey repairs an encryption key that vmctl generated and a person saved or retyped from
// paper. It tolerates lower case, a leading "key" label, whitespace and byte order marks. It
// returns the key as `backup target add` printed it, or "" if text is not such a key.
func normalizeKey(text string) string {
	text = strings.Map(func(r rune) rune {
		switch {
		case r >= 'A' && r <= 'Z', r >= '2' && r <= '7':
			return r
		case r == '0': // keys are base32, so 0 and 8 are misreadings of O and B
			return 'O'
		case r == '8':
			return 'B'
		}
		return -1
	}, strings.ToUpper(text))
	const length, group = 26, 5
	if len(text) == length+len("KEY") {
		text = strings.TrimPrefix(text, "KEY")
	}
	if len(text) != length {
		return ""
	}
	var groups []string
	for ; len(text) > group; text = text[group:] {
		groups = append(groups, text[:group])
	}
	return strings.Join(append(groups, text), "-")
}

//go:build long

package repository

import (
	"errors"
	"net/http/httputil"
	"net/url"
	"testing"
	"time"

	"vmctl/snapshot/repository/s3test"
	"vmctl/vm/wait"
)

// TestObjectLockOnRealS3Server takes as long as a lock lasts, because a real server's clock cannot be moved.
func TestObjectLockOnRealS3Server(t *testing.T) {
	t.Parallel()
	const period = 24 * time.Second
	ctx, options := t.Context(), Options{Key: []byte("key"), MaintainCatalog: true}
	real := got(s3test.Start(ctx, t.TempDir(), s3test.Loopback()))(t)
	defer func() { must(t, real.Close()) }()
	target := got(url.Parse(real.URL))(t)
	proxy := &httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
		r.SetURL(target)
		r.Out.Host = r.In.Host // the signature covers the Host header
	}}

	err := serveS3(t, s3test.Bucket, proxy).bucket(t).WithLock(period).CheckEnabled(ctx)
	if !errors.Is(err, ErrNoObjectLock) {
		t.Errorf("a bucket without object lock: %v", err)
	}
	s := serveS3(t, "locked", proxy)
	locked := s.bucket(t).WithLock(period)
	must(t, locked.CheckEnforced(ctx))
	must(t, locked.CheckEnabled(ctx))

	r := got(Init(ctx, locked, options))(t)
	disk, pruned := noise(1, 1<<20), noise(2, 2<<20)
	first := storeSnapshot(t, got(Open(ctx, s.bucket(t), options))(t), nil, disk, nil) // by a writer without locks
	must(t, r.Remove(ctx, storeSnapshot(t, r, nil, pruned, nil).ID))
	got(r.Prune(ctx))(t)
	if early := got(locked.Expire(ctx))(t); early.Locked < int64(len(pruned)) {
		t.Errorf("while the locks last: %+v", early)
	}

	var state LockState
	for end := lockEnd(time.Now(), period).Add(2 * time.Second); time.Now().Before(end) && wait.Sleep(ctx, 2*time.Second); {
		state = got(locked.Renew(ctx, state, false))(t)
	}
	late := got(locked.Expire(ctx))(t)
	if left := storedBytes(t, s, "site/packs/"); late.Freed < int64(len(pruned)) || left >= int64(len(pruned)) {
		t.Errorf("after the locks have ended: %+v, and %d bytes remain", late, left)
	}

	second := storeSnapshot(t, r, nil, disk, nil)
	if second.Added > 0 {
		t.Fatalf("the second backup has added %d bytes", second.Added)
	}
	must(t, r.Remove(ctx, first.ID))
	got(r.Prune(ctx))(t)
	got(locked.Renew(ctx, state, false))(t)
	wait.Sleep(ctx, time.Second) // versions may be dated to the second
	before := time.Now()
	wait.Sleep(ctx, time.Second)

	got(s.bucket(t).WithLock(2*period).Renew(ctx, LockState{}, false))(t) // it must not move the files out of the past

	all := len(got(s3test.Versions(ctx, s.URL, s.name))(t))
	if kept := got(s3test.Destroy(ctx, s.URL, s.name))(t); kept == 0 || kept == all {
		t.Fatalf("the server has kept %d of %d versions, want just the locked ones", kept, all)
	}
	if _, err := Open(ctx, s.bucket(t), options); err == nil {
		t.Error("the present bucket still opens")
	}
	past := got(Open(ctx, s.bucket(t).AsOf(before), options))(t)
	checkEqual(t, "the disk as of an earlier time", readDisk(t, past, second), disk)
	if found := got(past.Check(ctx, true))(t); found.Damaged+len(found.Broken) > 0 {
		t.Errorf("check of the past: %+v", found)
	}
}

package s3test

import (
	"bufio"
	"bytes"
	"crypto/md5"
	"encoding/xml"
	"fmt"
	"io"
	"maps"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// Fake serves Bucket from memory, with versioning, object lock in compliance mode, and a clock that the test moves.
type Fake struct {
	mu       sync.Mutex
	now      time.Time
	objects  map[string][]*fakeVersion // oldest first
	versions int
	requests int
	faults   Faults
}

// Faults makes a Fake differ from a sound server.
type Faults struct {
	LacksObjectLock bool // the bucket was created without it
	IgnoresLocks    bool // it stores locks, but deletes all the same
	ForgetsLocks    bool // it accepts locks, but stores none
	DeniesLocks     bool // the access key may not set locks

	Redates       bool // a change of a lock takes a second, and dates the version anew
	HasSeaweedIDs bool // a version's ID tells when it was uploaded

	// Governs is the bucket's default retention in governance mode. As at MinIO, only a bypass changes that mode.
	Governs      time.Duration
	DeniesBypass bool // the access key may not bypass governance mode
}

type fakeVersion struct {
	XMLName      xml.Name
	Key          string
	ID           string `xml:"VersionId"`
	IsLatest     bool
	LastModified time.Time
	ETag         string
	Size         int

	data        []byte
	lockedUntil time.Time
	isGoverned  bool
}

func (v *fakeVersion) isMarker() bool { return v.XMLName.Local == "DeleteMarker" }

// NewFake returns an empty bucket whose clock stands at now.
func NewFake(now time.Time) *Fake {
	return &Fake{now: now.UTC().Truncate(time.Second), objects: map[string][]*fakeVersion{}}
}

// Now returns the server's time.
func (f *Fake) Now() time.Time {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.now
}

// Advance moves the server's clock.
func (f *Fake) Advance(by time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.now = f.now.Add(by)
}

// SetFaults replaces the server's faults.
func (f *Fake) SetFaults(faults Faults) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.faults = faults
}

// Requests counts the requests so far.
func (f *Fake) Requests() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.requests
}

// Store adds a version without a lock, and without the cost of a request.
func (f *Fake) Store(key string, data []byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.add("Version", key, data)
}

func (f *Fake) add(kind, key string, data []byte) *fakeVersion {
	f.versions++
	v := &fakeVersion{
		XMLName: xml.Name{Local: kind}, Key: key, ID: strconv.Itoa(f.versions), LastModified: f.now,
		ETag: fmt.Sprintf(`"%x"`, md5.Sum(data)), Size: len(data), data: data,
	}
	if f.faults.HasSeaweedIDs {
		v.ID = fmt.Sprintf("%016x%016x", math.MaxInt64-f.now.UnixNano(), f.versions)
	}
	f.objects[key] = append(f.objects[key], v)
	return v
}

func (f *Fake) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body := readBody(r)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.requests++
	w.Header().Set("Date", f.now.Format(http.TimeFormat))

	query := r.URL.Query()
	key := strings.TrimPrefix(r.URL.Path, "/"+Bucket+"/")
	switch {
	case query.Has("object-lock") && f.faults.LacksObjectLock:
		refuse(w, http.StatusNotFound, "ObjectLockConfigurationNotFoundError")
	case query.Has("object-lock"):
		fmt.Fprint(w, "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>")
	case key == "":
		f.list(w, r)
	case r.Method == http.MethodPut && !query.Has("retention"):
		f.put(w, r, key, body)
	case r.Method == http.MethodDelete && !query.Has("versionId"):
		f.add("DeleteMarker", key, nil)
		w.WriteHeader(http.StatusNoContent)
	default:
		f.serveVersion(w, r, key, body)
	}
}

func refuse(w http.ResponseWriter, status int, code string) {
	w.WriteHeader(status)
	fmt.Fprintf(w, "<Error><Code>%s</Code><Message>%[1]s</Message></Error>", code)
}

// readBody removes the signatures that a client puts between the chunks of an upload without TLS.
func readBody(r *http.Request) []byte {
	var body bytes.Buffer
	if !strings.HasPrefix(r.Header.Get("X-Amz-Content-Sha256"), "STREAMING") {
		_, _ = body.ReadFrom(r.Body)
		return body.Bytes()
	}

	chunks := bufio.NewReader(r.Body)
	for {
		line, _ := chunks.ReadString('\n')
		digits, _, _ := strings.Cut(line, ";")
		size, _ := strconv.ParseInt(digits, 16, 64)
		if size == 0 {
			return body.Bytes()
		}
		_, _ = io.CopyN(&body, chunks, size)
		_, _ = chunks.Discard(len("\r\n"))
	}
}

func (f *Fake) put(w http.ResponseWriter, r *http.Request, key string, body []byte) {
	until, _ := time.Parse(time.RFC3339, r.Header.Get("X-Amz-Object-Lock-Retain-Until-Date"))
	if !until.IsZero() && (f.faults.DeniesLocks || f.faults.LacksObjectLock) {
		refuse(w, http.StatusForbidden, "AccessDenied")
		return
	}

	v := f.add("Version", key, body)
	if !f.faults.ForgetsLocks {
		v.lockedUntil = until
	}
	if until.IsZero() && f.faults.Governs > 0 {
		v.lockedUntil, v.isGoverned = f.now.Add(f.faults.Governs), true
	}
	w.Header().Set("X-Amz-Version-Id", v.ID)
	w.Header().Set("ETag", v.ETag)
}

func (f *Fake) serveVersion(w http.ResponseWriter, r *http.Request, key string, body []byte) {
	versions, id := f.objects[key], r.URL.Query().Get("versionId")
	i := slices.IndexFunc(versions, func(v *fakeVersion) bool { return v.ID == id })
	if id == "" {
		i = len(versions) - 1
	}

	bypasses := r.Header.Get("X-Amz-Bypass-Governance-Retention") == "true" && !f.faults.DeniesBypass
	if i >= 0 && versions[i].isGoverned && bypasses {
		versions[i].lockedUntil = time.Time{}
	}

	switch {
	case i < 0 && id != "":
		refuse(w, http.StatusNotFound, "NoSuchVersion")
	case r.Method == http.MethodDelete && versions[i].lockedUntil.After(f.now) && !f.faults.IgnoresLocks:
		refuse(w, http.StatusForbidden, "AccessDenied")
	case r.Method == http.MethodDelete:
		f.objects[key] = slices.Delete(versions, i, i+1)
		w.WriteHeader(http.StatusNoContent)
	case i < 0 || versions[i].isMarker():
		refuse(w, http.StatusNotFound, "NoSuchKey")
	case r.Method == http.MethodPut:
		f.lock(w, versions[i], body)
	case !r.URL.Query().Has("retention"):
		w.Header().Set("ETag", versions[i].ETag)
		http.ServeContent(w, r, "", versions[i].LastModified, bytes.NewReader(versions[i].data))
	case versions[i].lockedUntil.IsZero():
		refuse(w, http.StatusNotFound, "NoSuchObjectLockConfiguration")
	default:
		versions[i].writeRetention(w)
	}
}

func (v *fakeVersion) writeRetention(w io.Writer) {
	mode := "COMPLIANCE"
	if v.isGoverned {
		mode = "GOVERNANCE"
	}
	fmt.Fprintf(w, "<Retention><Mode>%s</Mode><RetainUntilDate>%s</RetainUntilDate></Retention>", mode, v.lockedUntil.Format(time.RFC3339))
}

func (f *Fake) lock(w http.ResponseWriter, v *fakeVersion, body []byte) {
	var retention struct{ RetainUntilDate time.Time }
	err := xml.Unmarshal(body, &retention)
	isGoverned := v.isGoverned && v.lockedUntil.After(f.now)
	if err != nil || isGoverned || f.faults.DeniesLocks || f.faults.LacksObjectLock || retention.RetainUntilDate.Before(v.lockedUntil) {
		refuse(w, http.StatusForbidden, "AccessDenied")
		return
	}

	if !f.faults.ForgetsLocks {
		v.lockedUntil, v.isGoverned = retention.RetainUntilDate, false
	}
	if f.faults.Redates {
		f.now = f.now.Add(time.Second)
		v.LastModified = f.now
	}
}

// pageSize is how many entries S3 lists at once. A Fake ends a page only between two keys.
const pageSize = 1000

func (f *Fake) list(w http.ResponseWriter, r *http.Request) {
	query := r.URL.Query()
	after := query.Get("key-marker") + query.Get("continuation-token")
	var page struct {
		XMLName               xml.Name
		IsTruncated           bool
		NextKeyMarker         string `xml:",omitempty"`
		NextContinuationToken string `xml:",omitempty"`
		Entries               []fakeVersion
	}
	page.XMLName.Local = "ListBucketResult"

	for _, key := range slices.Sorted(maps.Keys(f.objects)) {
		if key <= after || !strings.HasPrefix(key, query.Get("prefix")) {
			continue
		}
		if len(page.Entries) >= pageSize {
			page.IsTruncated = true
			break
		}
		page.Entries = append(page.Entries, entriesOf(f.objects[key], query.Has("versions"))...)
		if query.Has("versions") {
			page.NextKeyMarker = key
		} else {
			page.NextContinuationToken = key
		}
	}
	_ = xml.NewEncoder(w).Encode(page)
}

func entriesOf(versions []*fakeVersion, withVersions bool) (entries []fakeVersion) {
	for i, v := range slices.Backward(versions) {
		entry := *v
		entry.IsLatest = i == len(versions)-1
		if withVersions {
			entries = append(entries, entry)
		} else if entry.IsLatest && !v.isMarker() {
			entry.XMLName.Local = "Contents"
			entries = append(entries, entry)
		}
	}
	return entries
}

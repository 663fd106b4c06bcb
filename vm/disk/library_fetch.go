package disk

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"strconv"
	"time"
)

// FetchProgress reports the bytes downloaded so far. Total is 0 if the server sends no length.
type Progress struct{ Done, Total int64 }

// Limits of a download. maxFetchAttempts counts consecutive attempts that receive no data, and
// fetchIdleTimeout is how long the server may stay silent.
const (
	tries           = 6
	libraryPatience = time.Minute
	firstPause      = 500 * time.Millisecond
	tellEvery       = 250 * time.Millisecond
	longestList     = 4 << 20 // bytes
)

// permanentError wraps an error that retrying will not fix.
type errFinal struct{ error }

func (e errFinal) Unwrap() error { return e.error }

// downloadState is stored next to an incomplete download so that it can be resumed.
type part struct {
	Version string `json:"version"`
	Total   int64  `json:"total"`
}

// Fetch returns the image at a URL, downloading it unless the cached copy is current. checksum is
// that of the remote file; if it is empty, Fetch uses a checksum published next to the file, if
// any. Compressed images are decompressed.
func (l *Library) Fetch(ctx context.Context, from, checksum string, tell func(Progress)) (Entry, error) {
	u, err := libraryParse(from)
	if err != nil {
		return Entry{}, err
	}
	e, err := l.fetch(ctx, u, checksum, tell)
	if err != nil {
		return e, fmt.Errorf("fetch %s: %w", u.Redacted(), err)
	}
	return e, nil
}

func (l *Library) fetch(ctx context.Context, u *url.URL, checksum string, tell func(Progress)) (e Entry, err error) {
	wanted, err := parseSum(checksum)
	if err != nil {
		return e, err
	}
	dir := l.dirOf(u)
	release, err := l.hold(ctx, dir)
	if err != nil {
		return e, err
	}
	defer release()
	kept, none := readEntry(dir)
	if none == nil && checksum != "" && wanted.String() == kept.Checksum {
		return kept, nil
	}
	version, reached := l.ask(ctx, u)
	if none == nil && checksum == "" && (!reached || version != "" && version == kept.Version) {
		return kept, nil // use the cached copy if the server is unreachable
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return e, err
	}
	if wanted.sum == "" {
		if wanted, err = l.published(ctx, u); err != nil {
			return e, err
		}
		if none == nil && wanted.sum != "" && wanted.String() == kept.Checksum {
			return kept, nil
		}
	}
	file := filepath.Join(dir, partName)
	pause := firstPause
	for failures := 0; ; {
		before := sizeOf(file)
		err := l.download(ctx, u, dir, tell)
		if err == nil {
			break
		}
		if sizeOf(file) > before {
			failures, pause = 0, firstPause
		}
		var final errFinal
		if failures++; ctx.Err() != nil {
			return e, context.Cause(ctx)
		} else if errors.As(err, &final) || failures >= tries {
			return e, err
		}
		select {
		case <-time.After(pause):
			pause *= 2
		case <-ctx.Done():
			return e, context.Cause(ctx)
		}
	}
	if err := wanted.check(file); err != nil {
		return e, errors.Join(err, os.Remove(file)) // the next fetch starts over
	}
	known, _ := readPart(dir)
	e = Entry{Name: path.Base(u.Path), URL: u.String(), Checksum: wanted.String(), Fetched: time.Now(), Version: known.Version}
	if e.Path, err = unpack(ctx, file, dir, e.Name); err != nil {
		return e, err
	}
	if err := writeJSON(filepath.Join(dir, entryName), e); err != nil {
		return e, err
	}
	_ = os.Remove(filepath.Join(dir, partInfo))
	return readEntry(dir)
}

func sizeOf(file string) int64 {
	info, err := os.Stat(file)
	if err != nil {
		return 0
	}
	return info.Size()
}

func readPart(dir string) (p part, err error) {
	data, err := os.ReadFile(filepath.Join(dir, partInfo))
	if err == nil {
		err = json.Unmarshal(data, &p)
	}
	return p, err
}

func (l *Library) do(ctx context.Context, method string, u *url.URL, header http.Header) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, method, u.String(), nil)
	if err != nil {
		return nil, errFinal{err}
	}
	request.Header = header.Clone()
	if request.Header == nil {
		request.Header = http.Header{}
	}
	request.Header.Set("Accept-Encoding", "identity") // no transfer compression
	client := l.Client
	if client == nil {
		client = http.DefaultClient
	}
	return client.Do(request)
}

// contentVersion returns the strong ETag of a response, or else its Last-Modified header, or "".
func versionOf(r *http.Response) string {
	if tag := r.Header.Get("ETag"); tag != "" && tag[0] == '"' {
		return tag
	}
	return r.Header.Get("Last-Modified")
}

// remoteVersion returns the version of the file on the server, using a HEAD request.
func (l *Library) ask(ctx context.Context, u *url.URL) (version string, reached bool) {
	ctx, cancel := context.WithTimeout(ctx, libraryPatience/4)
	defer cancel()
	answer, err := l.do(ctx, http.MethodHead, u, nil)
	if err != nil {
		return "", false
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return "", answer.StatusCode < 500
	}
	return versionOf(answer), true
}

// download makes one attempt to fetch the rest of the file.
func (l *Library) download(ctx context.Context, u *url.URL, dir string, tell func(Progress)) (err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	silent := time.AfterFunc(libraryPatience, func() { cancel(fmt.Errorf("the server was silent for %v", libraryPatience)) })
	defer silent.Stop()
	file, err := os.OpenFile(filepath.Join(dir, partName), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return errFinal{err}
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	have := sizeOf(file.Name())
	known, unknown := readPart(dir)
	header := http.Header{}
	if have > 0 && unknown == nil && known.Version != "" {
		if have == known.Total {
			return nil
		}
		header.Set("Range", "bytes="+strconv.FormatInt(have, 10)+"-")
		header.Set("If-Range", known.Version)
	}
	answer, err := l.do(ctx, http.MethodGet, u, header)
	if err != nil {
		return because(ctx, err)
	}
	defer answer.Body.Close()
	switch {
	case answer.StatusCode == http.StatusPartialContent && header.Get("Range") != "":
		if begins := fmt.Sprintf("bytes %d-", have); len(answer.Header.Get("Content-Range")) < len(begins) || answer.Header.Get("Content-Range")[:len(begins)] != begins {
			return errors.Join(errors.New("the server goes on elsewhere in the file than it was asked to"), file.Truncate(0))
		}
	case answer.StatusCode == http.StatusOK:
		have, known = 0, part{Version: versionOf(answer), Total: max(answer.ContentLength, 0)}
		if err := errors.Join(file.Truncate(0), writeJSON(filepath.Join(dir, partInfo), known)); err != nil {
			return errFinal{err}
		}
	case answer.StatusCode == http.StatusRequestedRangeNotSatisfiable:
		return errors.Join(errors.New("the file is another one by now"), file.Truncate(0))
	case answer.StatusCode >= 500 || answer.StatusCode == http.StatusTooManyRequests:
		return fmt.Errorf("the server answers %s", answer.Status)
	default:
		return errFinal{fmt.Errorf("the server answers %s", answer.Status)}
	}
	if _, err := file.Seek(have, io.SeekStart); err != nil {
		return errFinal{err}
	}
	out, err := newBounded(file)
	if err != nil {
		return errFinal{err}
	}
	if known.Total-have > out.left {
		return errFinal{fmt.Errorf("it has %d MiB, and %s has no room for that: the guests need the rest", known.Total>>20, l.Dir)}
	}
	buffer, told := make([]byte, 1<<20), time.Time{}
	for {
		n, err := answer.Body.Read(buffer)
		if n > 0 {
			silent.Reset(libraryPatience)
			if _, err := out.Write(buffer[:n]); err != nil {
				return errFinal{errors.Join(err, file.Truncate(0))} // return the space to the guests
			}
			if have += int64(n); time.Since(told) > tellEvery {
				told = time.Now()
				tell(Progress{have, known.Total})
			}
		}
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return because(ctx, err)
		}
	}
	if known.Total > 0 && have != known.Total {
		return fmt.Errorf("%d of %d bytes have come", have, known.Total)
	}
	tell(Progress{have, have})
	if err := file.Sync(); err != nil {
		return errFinal{err}
	}
	return nil
}

func because(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	return err
}

package repository

import (
	"errors"
	"io"
	"io/fs"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
)

// answerWith makes the server answer its next count requests itself.
func (s *s3Server) answerWith(count int64, status int, body string) {
	var asked atomic.Int64
	s.setIntercept(func(w http.ResponseWriter, _ *http.Request) bool {
		if asked.Add(1) > count {
			return false
		}
		w.WriteHeader(status)
		_, _ = io.WriteString(w, body)
		return true
	})
}

func s3Error(code, message string) string {
	return "<Error><Code>" + code + "</Code><Message>" + message + "</Message></Error>"
}

// TestNotFoundFromAProxy checks that a proxy's 404 is an outage for every request, and says nothing about a file or the bucket.
func TestNotFoundFromAProxy(t *testing.T) {
	t.Parallel()
	requests := map[string]func(*testing.T, *S3Backend) error{
		"init":   func(t *testing.T, b *S3Backend) error { return b.InitLayout(t.Context(), nil) },
		"put":    func(t *testing.T, b *S3Backend) error { return b.Put(t.Context(), "packs/1", []byte{1}) },
		"remove": func(t *testing.T, b *S3Backend) error { return b.Remove(t.Context(), "packs/1") },
		"list": func(t *testing.T, b *S3Backend) error {
			return b.List(t.Context(), "packs/", func(string, int64) error { return nil })
		},
		"get": func(t *testing.T, b *S3Backend) error {
			_, err := b.Get(t.Context(), "packs/1", 0, 1)
			return err
		},
	}
	pages := map[string]string{
		"empty": "",
		"text":  "404 page not found",
		"HTML":  "<html><body><h1>Not Found</h1></body></html>",
		"XML":   s3Error("NotFound", "no route"),
	}

	for name, request := range requests {
		for kind, page := range pages {
			t.Run(name+"/"+kind, func(t *testing.T) {
				t.Parallel()
				s := newS3Server(t)
				b := s.bucket(t)
				b.attempts = 2
				must(t, b.InitLayout(t.Context(), nil))
				must(t, b.Put(t.Context(), "packs/1", []byte{1}))

				s.answerWith(100, http.StatusNotFound, page)
				err := request(t, b)
				if !errors.Is(err, ErrUnreachable) || errors.Is(err, ErrNotFound) || errors.Is(err, errNoBucket) {
					t.Errorf("during an outage: %v", err)
				}

				s.answerWith(1, http.StatusNotFound, page)
				err = request(t, b)
				if err != nil {
					t.Errorf("after a short outage: %v", err)
				}
			})
		}
	}
}

func TestNotFoundFromTheServer(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	b := s.bucket(t)
	_, err := b.Get(t.Context(), "packs/1", 0, 1)
	if !errors.Is(err, errNoBucket) {
		t.Errorf("without a bucket: %v", err)
	}

	must(t, b.InitLayout(t.Context(), nil))
	_, err = b.Get(t.Context(), "packs/1", 0, 1)
	if !errors.Is(err, ErrNotFound) {
		t.Errorf("without the file: %v", err)
	}

	s.answerWith(100, http.StatusNotFound, s3Error("NoSuchKey", ""))
	must(t, b.Remove(t.Context(), "packs/1"))
	err = b.Put(t.Context(), "packs/1", []byte{1})
	if !errors.Is(err, ErrUnreachable) {
		t.Errorf("an upload that is not found: %v", err)
	}

	s.setIntercept(func(w http.ResponseWriter, _ *http.Request) bool {
		w.Header().Set("X-Amz-Request-Id", "1")
		w.WriteHeader(http.StatusNotFound)
		return true
	})
	_, err = b.Get(t.Context(), "packs/1", 0, 1)
	if !errors.Is(err, ErrNotFound) {
		t.Errorf("from a server that sends no error document: %v", err)
	}
}

func TestForbiddenFromAProxy(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	b := s.bucket(t)
	b.attempts = 2
	must(t, b.InitLayout(t.Context(), nil))

	for _, page := range []string{"", "Forbidden", "<html><body><h1>403 Forbidden</h1></body></html>"} {
		s.answerWith(100, http.StatusForbidden, page)
		_, getErr := b.Get(t.Context(), "packs/1", 0, 1)
		for _, err := range []error{getErr, b.Put(t.Context(), "packs/1", []byte{1}), b.Remove(t.Context(), "packs/1"), b.InitLayout(t.Context(), nil)} {
			if !errors.Is(err, ErrUnreachable) || strings.Contains(err.Error(), "access key") || !strings.Contains(err.Error(), "proxy") {
				t.Errorf("with the page %q: %v", page, err)
			}
		}
	}

	s.setIntercept(func(w http.ResponseWriter, _ *http.Request) bool {
		w.Header().Set("X-Amz-Request-Id", "1")
		w.WriteHeader(http.StatusForbidden)
		return true
	})
	err := b.Put(t.Context(), "packs/1", []byte{1})
	if err == nil || !strings.Contains(err.Error(), "access key") {
		t.Errorf("from a server that sends no error document: %v", err)
	}
}

const storageCapMessage = "Cannot upload files, storage cap exceeded."

func TestBucketAtACap(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	b := s.bucket(t)
	for _, test := range []struct {
		status int
		body   string
		want   error
	}{
		{http.StatusForbidden, s3Error("AccessDenied", storageCapMessage), ErrFull},
		{http.StatusForbidden, s3Error("AccessDenied", "Cannot download file, download bandwidth or transaction (Class B) cap exceeded."), ErrUnreachable},
		{http.StatusInsufficientStorage, "", ErrFull},
		{http.StatusForbidden, s3Error("AccessDenied", "Access Denied"), fs.ErrPermission},
	} {
		s.answerWith(100, test.status, test.body)
		before := s.requests.Load()
		err := b.Put(t.Context(), "packs/1", []byte{1})
		if !errors.Is(err, test.want) {
			t.Fatalf("%d %s: %v, want %v", test.status, test.body, err, test.want)
		}

		blamesKey := strings.Contains(err.Error(), "access key")
		requests := s.requests.Load() - before
		if blamesKey != (test.want == fs.ErrPermission) || requests != 1 {
			t.Errorf("%d %s: after %d requests: %v", test.status, test.body, requests, err)
		}
	}
}

func TestBucketThatRefusesUploadsCanBeChecked(t *testing.T) {
	t.Parallel()
	for reason, page := range map[string]string{"a storage cap": s3Error("AccessDenied", storageCapMessage), "a proxy": "Forbidden"} {
		s := newS3Server(t)
		b := s.bucket(t)
		b.attempts = 2
		r := got(Init(t.Context(), b, Options{}))(t)
		s.setIntercept(func(w http.ResponseWriter, request *http.Request) bool {
			if request.Method != http.MethodPut {
				return false
			}
			w.WriteHeader(http.StatusForbidden)
			_, _ = io.WriteString(w, page)
			return true
		})

		result, err := r.Check(t.Context(), true)
		if err != nil || !result.ReadOnly {
			t.Errorf("with %s, the check has the result %+v: %v", reason, result, err)
		}
	}
}

func TestOutageDoesNotLetInitReplaceARepository(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	b := s.bucket(t)
	got(Init(t.Context(), b, Options{}))(t)

	s.answerWith(int64(b.attempts), http.StatusNotFound, "404 page not found")
	_, err := Init(t.Context(), b, Options{})
	if !errors.Is(err, ErrUnreachable) {
		t.Errorf("the second Init returns %v", err)
	}
}

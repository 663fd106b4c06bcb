package repository

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"vmctl/snapshot/repository/s3test"
)

// s3Server is an S3 server on loopback, with a hook that can intercept requests.
type s3Server struct {
	*httptest.Server
	name      string // name of the bucket
	requests  atomic.Int64
	intercept atomic.Pointer[func(w http.ResponseWriter, r *http.Request) (answered bool)]
}

// newS3Server starts a server that stores its objects in memory.
func newS3Server(t *testing.T) *s3Server {
	return serveS3(t, "backups", gofakes3.New(s3mem.New()).Server())
}

func serveS3(t *testing.T, name string, handler http.Handler) *s3Server {
	s := &s3Server{name: name}
	s.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.requests.Add(1)
		if before := s.intercept.Load(); before == nil || !(*before)(w, r) {
			handler.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(s.Close)
	return s
}

func (s *s3Server) setIntercept(before func(http.ResponseWriter, *http.Request) bool) {
	s.intercept.Store(&before)
}

func (s *s3Server) bucket(t *testing.T) *S3Backend {
	t.Helper()
	options := S3BackendOptions{
		URL:       "s3:" + s.URL + "/" + s.name + "/site",
		AccessKey: s3test.AccessKey,
		SecretKey: s3test.SecretKey,
		Region:    s3test.Region,
		Attempts:  3,
	}
	return got(NewS3Backend(options))(t)
}

// TestBucketIsBusy checks that a request is retried for each way in which a server can signal
// overload.
func TestBucketIsBusy(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	b := s.bucket(t)
	must(t, b.InitLayout(t.Context(), nil))
	for _, answer := range []struct {
		status int
		code   string
	}{{http.StatusTooManyRequests, "TooManyRequests"}, {http.StatusRequestTimeout, ""}, {http.StatusBadRequest, "RequestTimeout"}} {
		asked := 0
		s.setIntercept(func(w http.ResponseWriter, _ *http.Request) bool {
			if asked++; asked > 1 {
				return false
			}
			w.WriteHeader(answer.status)
			if answer.code != "" {
				fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", answer.code)
			}
			return true
		})
		if err := b.Put(t.Context(), "packs/1", []byte{1}); err != nil || asked != 2 {
			t.Errorf("%+v: %d requests, want 2: %v", answer, asked, err)
		}
	}
}

func TestUnresponsiveBucket(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	b := s.bucket(t)
	release := make(chan struct{})
	s.setIntercept(func(_ http.ResponseWriter, r *http.Request) bool {
		select {
		case <-release:
		case <-r.Context().Done():
		}
		return true
	})
	defer close(release)
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	if _, err := Open(ctx, b, Options{}); !errors.Is(err, ErrUnreachable) {
		t.Errorf("a silent server: %v", err)
	}
}

func TestBucketNames(t *testing.T) {
	t.Parallel()
	for url, good := range map[string]bool{
		"s3:https://host/bucket": true, "host:9000/bucket/a/b/": true, "s3:host/bucket": true,
		"https://host": false, "ftp://host/bucket": false, "https://user:word@host/bucket": false, "": false, "s3:/bucket": false,
	} {
		if _, err := NewS3Backend(S3BackendOptions{URL: url}); (err == nil) != good {
			t.Errorf("%q: %v", url, err)
		}
	}
}

// TestBucketAccess checks access to a server that has a private CA and requires a session token and
// a specific region.
func TestBucketAccess(t *testing.T) {
	backend := s3mem.New()
	must(t, backend.CreateBucket("backups"))
	s3 := gofakes3.New(backend).Server()
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch token := r.Header.Get("X-Amz-Security-Token"); {
		case token != "fresh":
			w.WriteHeader(http.StatusBadRequest)
			fmt.Fprintf(w, "<Error><Code>ExpiredToken</Code><Message>%s has expired</Message></Error>", token)
		case !strings.Contains(r.Header.Get("Authorization"), "/eu-west-3/s3/"):
			w.WriteHeader(http.StatusBadRequest)
			fmt.Fprint(w, "<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-west-3</Region></Error>")
		default:
			s3.ServeHTTP(w, r)
		}
	}))
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()
	ca := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	for _, test := range []struct {
		token, region, ca string
		want              error
	}{
		{"fresh", "eu-west-3", ca, nil}, {"fresh", "", ca, nil}, {"fresh", "us-east-2", ca, nil},
		{"hunter2", "eu-west-3", ca, ErrSessionToken}, {"fresh", "eu-west-3", "", ErrUntrustedCert},
	} {
		options := S3BackendOptions{URL: server.URL + "/backups", AccessKey: "a", SecretKey: "b", SessionToken: test.token, Region: test.region, CA: test.ca}
		b := got(NewS3Backend(options))(t)
		_, err := b.Get(t.Context(), "none", 0, 1)
		if errors.Is(err, ErrNotFound) {
			err = b.Put(t.Context(), "file", []byte("data"))
		}
		if !errors.Is(err, test.want) || strings.Contains(fmt.Sprint(err), "hunter2") {
			t.Errorf("token %s, region %q: %v, want %v", test.token, test.region, err, test.want)
		}
	}
}

func TestBucketURLErrorHidesPassword(t *testing.T) {
	for _, address := range []string{
		"s3:https://key:hunter2@host/b",
		"s3:https://key:hunter/2@host/b",
		"s3:key:hunter2%@host/b",
		"s3:https://key:hunter 2@host/b",
		"s3:https://key:12/hunter@host/b",
	} {
		if _, err := NewS3Backend(S3BackendOptions{URL: address}); err == nil || strings.Contains(err.Error(), "hunter") {
			t.Errorf("%s: %v", address, err)
		}
	}
}

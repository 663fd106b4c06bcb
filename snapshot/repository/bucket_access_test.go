package repository

import (
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
)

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
		b := got(NewS3Backend(S3BackendOptions{URL: server.URL + "/backups", AccessKey: "a", SecretKey: "b", SessionToken: test.token, Region: test.region, CA: test.ca}))(t)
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
	for _, address := range []string{"s3:https://key:hunter2@host/b", "s3:https://key:hunter/2@host/b", "s3:key:hunter2%@host/b", "s3:https://key:hunter 2@host/b", "s3:https://key:12/hunter@host/b"} {
		if _, err := NewS3Backend(S3BackendOptions{URL: address}); err == nil || strings.Contains(err.Error(), "hunter") {
			t.Errorf("%s: %v", address, err)
		}
	}
}

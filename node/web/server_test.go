package web

import (
	"crypto/sha256"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/store/bubbletest"
)

// servedFingerprint returns the fingerprint of the certificate presented to a new connection.
func (s *site) servedFingerprint() string {
	s.client.CloseIdleConnections()
	answer := s.open("HEAD /", "", nil)
	return strings.ReplaceAll(fmt.Sprintf("% X", sha256.Sum256(answer.TLS.PeerCertificates[0].Raw)), " ", ":")
}

func TestRejectedEnableChangesNothing(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	for _, test := range []struct {
		options api.ConsoleOptions
		code    api.Code
	}{
		{api.ConsoleOptions{Listen: "7443"}, api.Usage},
		{api.ConsoleOptions{Listen: "127.0.0.1:0"}, api.Usage},
		{api.ConsoleOptions{Certificate: filepath.Join(s.CertificateDir, "missing.pem")}, api.Usage},
		{api.ConsoleOptions{Key: filepath.Join(s.CertificateDir, "console.key")}, api.Usage},
		{api.ConsoleOptions{Listen: listen(t, "tcp", "127.0.0.1:0").Addr().String()}, api.Conflict},
	} {
		if _, err := s.Enable(t.Context(), test.options); err == nil || api.AsError(err).Code != test.code {
			t.Errorf("%+v: %v", test.options, err)
		}
		if shown := s.servedFingerprint(); shown != s.link.Fingerprint {
			t.Errorf("after %+v the certificate is %s, not %s", test.options, shown, s.link.Fingerprint)
		}
	}
	if key, err := os.Stat(filepath.Join(s.CertificateDir, "console.key")); err != nil || key.Mode().Perm() != 0o600 {
		t.Errorf("key file: %v, %v; want mode 0600", key, err)
	}
}

func TestUserCertificate(t *testing.T) {
	s, other := newSite(t, respondWith("{}")), newSite(t, respondWith("{}"))
	link, err := s.Enable(t.Context(), api.ConsoleOptions{
		Certificate: filepath.Join(other.CertificateDir, "console.crt"), Key: filepath.Join(other.CertificateDir, "console.key"),
	})
	must(t, err)
	s.client = other.client
	if shown := s.servedFingerprint(); shown != other.link.Fingerprint || shown != link.Fingerprint {
		t.Errorf("fingerprints differ: served %s, printed %s, supplied %s", shown, link.Fingerprint, other.link.Fingerprint)
	}
}

func TestDisableEndsSessionsAndKeepsTokens(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	session, token, address := s.session(), s.token(api.Look), strings.TrimPrefix(s.url, "https://")
	must(t, s.Disable(t.Context()))
	if conn, err := net.Dial("tcp", address); err == nil {
		conn.Close()
		t.Error("the server still listens after being disabled")
	}
	_, err := s.Enable(t.Context(), api.ConsoleOptions{Listen: address})
	must(t, err)
	s.client.CloseIdleConnections()
	s.want(http.StatusUnauthorized, "GET /v1/status", "", session)
	s.want(http.StatusOK, "GET /v1/status", "", token)
}

func TestDeletedCertificateKeepsItsKey(t *testing.T) {
	s := &Server{CertificateDir: t.TempDir()}
	first, err := s.certificate(api.ConsoleOptions{})
	must(t, err)
	must(t, os.Remove(filepath.Join(s.CertificateDir, "console.crt")))
	second, err := s.certificate(api.ConsoleOptions{})
	must(t, err)
	if first.Leaf.Equal(second.Leaf) || api.KeyPin(first.Leaf) != api.KeyPin(second.Leaf) {
		t.Error("want a new certificate for the same key")
	}
}

func TestCertificateFromAClockThatWasAheadIsRenewed(t *testing.T) {
	s := &Server{CertificateDir: t.TempDir()}
	ahead, err := s.certificate(api.ConsoleOptions{})
	must(t, err)
	bubbletest.Test(t, func(t *testing.T) { // its clock shows the year 2000
		renewed, err := s.certificate(api.ConsoleOptions{})
		must(t, err)
		if renewed.Leaf.NotBefore.After(time.Now()) || api.KeyPin(renewed.Leaf) != api.KeyPin(ahead.Leaf) {
			t.Errorf("the certificate is valid from %v, want one for the same key that is valid now", renewed.Leaf.NotBefore)
		}
	})
}

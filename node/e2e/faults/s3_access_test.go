package faults

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"vmctl/packaging/lab"
)

// serveStrictS3 serves the bucket "backups" on the lab's switch. The server accepts only requests
// whose Authorization header or session token contains every string in wants. serveStrictS3 returns
// the URL of the backup target and, if secure is set, the path of the server's certificate.
func (s *site) serveStrictS3(secure bool, wants ...string) (target, ca string) {
	backend := s3mem.New()
	s.must(backend.CreateBucket("backups"))
	s3 := gofakes3.New(backend).Server()
	server := &httptest.Server{Config: &http.Server{ErrorLog: log.New(io.Discard, "", 0), Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for _, want := range wants {
			if !strings.Contains(r.Header.Get("Authorization")+r.Header.Get("X-Amz-Security-Token"), want) {
				code := "<Code>InvalidAccessKeyId</Code>"
				if region, ok := strings.CutSuffix(want, "/s3/"); ok {
					code = "<Code>AuthorizationHeaderMalformed</Code><Region>" + region + "</Region>"
				}
				w.WriteHeader(http.StatusBadRequest)
				fmt.Fprintf(w, "<Error>%s<Message>the server wants %s</Message></Error>", code, want)
				return
			}
		}
		s3.ServeHTTP(w, r)
	})}}
	s.must(lab.RunInNetNamespace(s.SwitchNetNamespace(), func() (err error) { server.Listener, err = net.Listen("tcp", lab.SwitchAddr+":0"); return err }))
	s.t.Cleanup(server.Close)
	if !secure {
		server.Start()
		return "s3:" + server.URL + "/backups", ""
	}
	public, private, err := ed25519.GenerateKey(rand.Reader)
	s.must(err)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{net.ParseIP(lab.SwitchAddr)}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	s.must(err)
	server.TLS = &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: private}}}
	server.StartTLS()
	return "s3:" + server.URL + "/backups", s.writeFile("ca.pem", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})))
}

// setAWSEnv replaces the AWS environment of subsequent vmctl commands. The agents are already
// running and do not see the change.
func (s *site) setAWSEnv(variables ...string) {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "AWS_") {
			s.t.Setenv(name, "")
		}
	}
	s.t.Setenv("HOME", s.dir)
	for _, variable := range append([]string{"AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=secret"}, variables...) {
		name, value, _ := strings.Cut(variable, "=")
		s.t.Setenv(name, value)
	}
}

// TestS3Access checks that S3 targets work with the settings of the AWS CLI: session tokens, CA
// bundles, regions and profiles.
func TestS3Access(t *testing.T) {
	regress(t, startStandalone, []fault{
		{"a session token is dropped", "wants the-token", func(s *site) string {
			target, _ := s.serveStrictS3(false, "the-token")
			s.setAWSEnv("AWS_SESSION_TOKEN=the-token")
			return expectSuccess("backup", "place", "add", "token", target)(s)
		}},
		{"a private CA is not trusted", "certificate", func(s *site) string {
			target, ca := s.serveStrictS3(true)
			s.setAWSEnv("AWS_CA_BUNDLE=" + ca)
			return expectSuccess("backup", "place", "add", "ca", target)(s)
		}},
		{"AWS_REGION is not the bucket's", "wants eu-west-3", func(s *site) string {
			target, _ := s.serveStrictS3(false, "eu-west-3/s3/")
			s.setAWSEnv("AWS_REGION=us-west-1")
			return expectSuccess("backup", "place", "add", "region", target)(s)
		}},
		{"the last profile wins", "wants Credential=SITE", func(s *site) string {
			target, _ := s.serveStrictS3(false, "Credential=SITE")
			s.setAWSEnv("AWS_PROFILE=site")
			file := s.writeFile("credentials", "[site]\naws_access_key_id = SITE\naws_secret_access_key = a\n[last]\naws_access_key_id = LAST\naws_secret_access_key = b\n")
			return expectSuccess("backup", "place", "add", "profile", target, "--credentials", file)(s)
		}},
	})
}

package transport

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"testing"
	"time"
)

// asOfRelease returns a certificate with the first day that vmctl 0.3.0 gave it.
func asOfRelease(t *testing.T, id *TLSIdentity, der []byte) []byte {
	t.Helper()
	cert, err := x509.ParseCertificate(der)
	if err == nil {
		cert.NotBefore = time.Date(1970, 1, 2, 0, 0, 0, 0, time.UTC)
		der, err = x509.CreateCertificate(rand.Reader, cert, id.authority, cert.PublicKey, id.authorityKey)
	}
	if err != nil {
		t.Fatal(err)
	}
	return der
}

// TestServiceAtTheEpoch checks the handshakes of an etcd member, which verifies certificates against its clock.
func TestServiceAtTheEpoch(t *testing.T) {
	const name = "Etcd.vmctl"
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	id, err := NewClusterIdentity("id", "shop", "a")
	check(err)
	stored := id.Credentials
	stored.CACert, stored.Cert = asOfRelease(t, id, id.CACert), asOfRelease(t, id, id.Cert)
	id, err = ParseTLSIdentity(stored)
	check(err)
	member := func(now time.Time) *tls.Config {
		credentials, err := id.IssueServiceCredentials(name)
		check(err)
		pair, err := tls.X509KeyPair(credentials.Cert, credentials.Key)
		check(err)
		pool := x509.NewCertPool()
		pool.AppendCertsFromPEM(credentials.CA)
		return &tls.Config{
			Certificates: []tls.Certificate{pair}, RootCAs: pool, ClientCAs: pool, ClientAuth: tls.RequireAndVerifyClientCert, ServerName: name,
			Time: func() time.Time { return now },
		}
	}
	epoch, today := time.Unix(0, 0), time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	releasedAgent := clientConfig(&id.keyPair, func(chain []*x509.Certificate) error { return verifyMember(id.authority, chain, name) })
	releasedMember := member(today)
	releasedMember.ClientCAs = x509.NewCertPool()
	releasedMember.ClientCAs.AddCert(id.authority)
	for what, ends := range map[string][2]*tls.Config{
		"an agent":                         {ServiceClientConfig(name, func() *TLSIdentity { return id }), member(epoch)},
		"another member":                   {member(epoch), member(epoch)},
		"an agent of the release":          {releasedAgent, member(today)},
		"an agent to the release's member": {ServiceClientConfig(name, func() *TLSIdentity { return id }), releasedMember},
		"a member to the release's member": {member(today), releasedMember},
	} {
		near, far := net.Pipe()
		check(near.SetDeadline(time.Now().Add(10 * time.Second))) // an alert can deadlock a pipe
		dialed := make(chan error, 1)
		go func() {
			_, err := tls.Client(near, ends[0]).Read(make([]byte, 1))
			dialed <- errors.Join(err, near.Close())
		}()
		_, err := tls.Server(far, ends[1]).Write([]byte{1})
		if err = errors.Join(err, far.Close(), <-dialed); err != nil {
			t.Errorf("%s cannot connect: %v", what, err)
		}
	}
}

package web

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

// certificateLifetime stays within the longest validity that Apple's systems accept.
const certificateLife = 820 * 24 * time.Hour

var making sync.Mutex

// certificate returns the user's certificate if one is configured. Otherwise it returns the node's
// self-signed certificate, which it creates if it is missing or expired.
func (s *Server) certificate(options api.ConsoleOptions) (*tls.Certificate, error) {
	if options.Certificate+options.Key != "" {
		return load(options.Certificate, cmp.Or(options.Key, options.Certificate))
	}
	making.Lock()
	defer making.Unlock()
	public, private := filepath.Join(s.Dir, "console.crt"), filepath.Join(s.Dir, "console.key")
	if pair, err := load(public, private); err == nil && time.Now().Before(pair.Leaf.NotAfter) {
		return pair, nil
	}
	if err := s.sign(public, private); err != nil {
		return nil, fmt.Errorf("make a certificate: %w", err)
	}
	return load(public, private)
}

func load(public, private string) (*tls.Certificate, error) {
	var pair tls.Certificate
	chain, err := parse.ReadFile(public)
	key, failed := parse.ReadFile(private)
	if err = cmp.Or(err, failed); err == nil {
		pair, err = tls.X509KeyPair(chain, key)
	}
	if err != nil {
		return nil, fmt.Errorf("read the certificate and its key: %w", err)
	}
	return &pair, nil
}

func (s *Server) sign(public, private string) error {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	name, _ := os.Hostname()
	own := &x509.Certificate{
		Subject: pkix.Name{CommonName: "vmctl on " + name, SerialNumber: rand.Text()}, DNSNames: []string{cmp.Or(name, "localhost"), "localhost"},
		NotBefore: time.Now().Add(-24 * time.Hour), NotAfter: time.Now().Add(certificateLife),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}, BasicConstraintsValid: true,
	}
	if s.Host != "" && net.ParseIP(s.Host) == nil {
		own.DNSNames = append(own.DNSNames, s.Host)
	}
	addresses, _ := net.InterfaceAddrs() // on error, the certificate has only DNS names
	for _, a := range addresses {
		if network, ok := a.(*net.IPNet); ok {
			own.IPAddresses = append(own.IPAddresses, network.IP)
		}
	}
	signed, err := x509.CreateCertificate(rand.Reader, own, own, key.Public(), key)
	secret, failed := x509.MarshalPKCS8PrivateKey(key)
	if err := errors.Join(err, failed); err != nil {
		return err
	}
	return errors.Join(os.WriteFile(private, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: secret}), 0o600),
		os.WriteFile(public, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: signed}), 0o644))
}

// linkHost returns the host name or address for a login link, preferring one that the certificate
// is valid for.
func (s *Server) nameIn(leaf *x509.Certificate) string {
	own, _ := os.Hostname()
	names := []string{s.Host}
	for _, address := range leaf.IPAddresses {
		if address.IsGlobalUnicast() {
			names = append(names, address.String())
		}
	}
	for _, name := range append(names, leaf.DNSNames...) {
		if name = strings.Replace(name, "*", own, 1); leaf.VerifyHostname(name) == nil {
			return name
		}
	}
	return cmp.Or(s.Host, own)
}

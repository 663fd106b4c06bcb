package web

import (
	"cmp"
	"crypto"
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
	"slices"
	"strings"
	"sync"
	"time"

	"vmctl/node/api"
	"vmctl/node/transport"
	"vmctl/store/durable"
	"vmctl/vm/localtime"
	"vmctl/vm/parse"
)

const (
	// certificateLifetime stays within the longest validity that Apple's systems accept.
	certificateLifetime = 820 * 24 * time.Hour
	// expiryNotice is how long before its end a certificate is renewed, or else reported.
	expiryNotice = 14 * 24 * time.Hour
)

var selfSignMu sync.Mutex

// certificate returns the user's certificate if one is configured. Otherwise it returns the node's
// self-signed certificate, which it creates if it is missing, due, or not valid for the host's address.
func (s *Server) certificate(options api.ConsoleOptions) (*tls.Certificate, error) {
	if options.Certificate+options.Key != "" {
		return loadKeyPair(options.Certificate, cmp.Or(options.Key, options.Certificate))
	}
	selfSignMu.Lock()
	defer selfSignMu.Unlock()
	certFile, keyFile := filepath.Join(s.CertificateDir, "console.crt"), filepath.Join(s.CertificateDir, "console.key")
	host := s.preferredHost()
	pair, err := loadKeyPair(certFile, keyFile)
	if err == nil && checkValidity(pair.Leaf) == nil && pair.Leaf.VerifyHostname(host) == nil {
		return pair, nil
	}

	var former []net.IP
	if err == nil {
		former = pair.Leaf.IPAddresses
	}
	err = writeSelfSigned(certFile, keyFile, host, former)
	if err != nil {
		return nil, fmt.Errorf("create a certificate: %w", err)
	}
	return loadKeyPair(certFile, keyFile)
}

// currentCertificate is like certificate, but returns the last readable one beside an error, so that a failed renewal locks nobody out.
func (s *Server) currentCertificate(options api.ConsoleOptions) (*tls.Certificate, error) {
	pair, err := s.certificate(options)
	if err == nil {
		s.lastReadable.Store(pair)
	}
	return s.lastReadable.Load(), err
}

// checkChain is like checkValidity, and also covers the intermediate certificates.
func checkChain(pair *tls.Certificate) error {
	err := checkValidity(pair.Leaf)
	if err != nil {
		return err
	}

	for _, der := range pair.Certificate[1:] {
		issuer, err := x509.ParseCertificate(der)
		if err == nil {
			err = checkValidity(issuer)
		}
		if err != nil {
			return fmt.Errorf("an intermediate in its chain: %w", err)
		}
	}
	return nil
}

// checkValidity fails if a certificate is not valid now, or will soon expire. ACME clients renew with a third of the lifetime left.
func checkValidity(leaf *x509.Certificate) error {
	left := time.Until(leaf.NotAfter)
	switch {
	case left < 0:
		return fmt.Errorf("the certificate has expired on %s", localtime.Format(leaf.NotAfter))
	case time.Now().Before(leaf.NotBefore):
		return fmt.Errorf("the certificate is not valid before %s", localtime.Format(leaf.NotBefore))
	case left < min(expiryNotice, leaf.NotAfter.Sub(leaf.NotBefore)/6):
		return fmt.Errorf("the certificate expires on %s", localtime.Format(leaf.NotAfter))
	}
	return nil
}

// preferredHost returns the name or address by which clients are expected to reach this host.
func (s *Server) preferredHost() string {
	host, _, _ := net.SplitHostPort(transport.DialableAddr(net.JoinHostPort(s.Host, "0")))
	host, _, _ = strings.Cut(host, "%") // a certificate has no place for an IPv6 zone
	return cmp.Or(host, "localhost")
}

func loadKeyPair(certFile, keyFile string) (*tls.Certificate, error) {
	var pair tls.Certificate
	chain, err := parse.ReadTextFile(certFile)
	key, keyErr := parse.ReadTextFile(keyFile)
	if err = cmp.Or(err, keyErr); err == nil {
		pair, err = tls.X509KeyPair(chain, key)
	}
	if err != nil {
		return nil, fmt.Errorf("read the certificate and its key: %w", err)
	}
	return &pair, nil
}

// loadOrCreateKey returns the key of the self-signed certificate. A new certificate keeps the key, because
// `vmctl remote` pins it.
func loadOrCreateKey(keyFile string) (crypto.Signer, error) {
	text, err := os.ReadFile(keyFile)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	if block, _ := pem.Decode(text); block != nil {
		parsed, _ := x509.ParsePKCS8PrivateKey(block.Bytes) // a damaged key is replaced
		if key, ok := parsed.(crypto.Signer); ok {
			return key, nil
		}
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	secret, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	return key, writePEM(keyFile, "PRIVATE KEY", secret, 0o600)
}

// maxFormerAddresses limits the addresses that a new certificate takes over. They keep a host that alternates between two
// uplinks from getting a new certificate, and its users a new warning, at every change.
const maxFormerAddresses = 32

func writeSelfSigned(certFile, keyFile, host string, former []net.IP) error {
	key, err := loadOrCreateKey(keyFile)
	if err != nil {
		return err
	}
	name, _ := os.Hostname()
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "vmctl on " + name, SerialNumber: rand.Text()}, DNSNames: []string{cmp.Or(name, "localhost"), "localhost"},
		NotBefore: time.Now().Add(-24 * time.Hour), NotAfter: time.Now().Add(certificateLifetime),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}, BasicConstraintsValid: true,
	}
	addAddress := func(ip net.IP) {
		if !slices.ContainsFunc(template.IPAddresses, ip.Equal) {
			template.IPAddresses = append(template.IPAddresses, ip)
		}
	}
	if ip := net.ParseIP(host); ip != nil {
		addAddress(ip)
	} else {
		template.DNSNames = append(template.DNSNames, host)
	}

	addresses, _ := net.InterfaceAddrs() // on error, the certificate has only the preferred one
	for _, a := range addresses {
		if network, ok := a.(*net.IPNet); ok {
			addAddress(network.IP)
		}
	}
	for _, ip := range former[:min(len(former), maxFormerAddresses)] {
		addAddress(ip)
	}

	signed, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return err
	}
	return writePEM(certFile, "CERTIFICATE", signed, 0o644)
}

// linkHost returns the host name or address for a login link, preferring one that the certificate
// is valid for.
func (s *Server) linkHost(leaf *x509.Certificate) string {
	hostname, _ := os.Hostname()
	routed, _, _ := net.SplitHostPort(transport.DialableAddr(":0"))
	names := []string{s.preferredHost(), routed}
	for _, address := range leaf.IPAddresses {
		if address.IsGlobalUnicast() {
			names = append(names, address.String())
		}
	}
	for _, name := range append(names, leaf.DNSNames...) {
		if name = strings.Replace(name, "*", hostname, 1); leaf.VerifyHostname(name) == nil {
			return name
		}
	}
	return cmp.Or(s.Host, hostname)
}

// writePEM is durable, because other sites pin the key as soon as the console answers.
func writePEM(path, kind string, content []byte, mode os.FileMode) error {
	files := durable.FileSystem{}
	file, err := files.WriteAtomic(path, func(f *durable.File) error {
		return errors.Join(os.Chmod(path+durable.TemporarySuffix, mode), pem.Encode(f, &pem.Block{Type: kind, Bytes: content}), f.Sync())
	})
	if err != nil {
		return err
	}
	return errors.Join(file.Close(), files.SyncDir(filepath.Dir(path)))
}

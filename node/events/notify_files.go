package events

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"os"
	"syscall"

	"vmctl/vm/parse"
)

// newTLSConfig returns a TLS configuration that trusts the certificates in the file at path, or the
// system's CAs if path is empty.
func newTLSConfig(path string) (*tls.Config, error) {
	settings := &tls.Config{MinVersion: tls.VersionTLS12}
	if path != "" {
		pem, err := parse.ReadTextFile(path)
		if err != nil {
			return nil, fmt.Errorf("read ca_file: %w", err)
		}
		settings.RootCAs = x509.NewCertPool()
		if !settings.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("read ca_file: %s has no certificate", path)
		}
	}
	return settings, nil
}

// readSecret reads a secret file, or returns nil if path is empty. It is called for every delivery
// attempt, so that a secret can be rotated without a restart.
func readSecret(path string) ([]byte, error) {
	if path == "" {
		return nil, nil
	}
	file, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("read secret_file: %w", err)
	}
	defer file.Close()
	info, err := file.Stat()
	switch {
	case err != nil:
		return nil, fmt.Errorf("read secret_file: %w", err)
	case !info.Mode().IsRegular():
		return nil, fmt.Errorf("read secret_file: %s is not a regular file", path)
	case info.Mode().Perm()&0o077 != 0:
		return nil, fmt.Errorf("read secret_file: other users may read it; run: chmod 600 %s", path)
	}
	secret, err := io.ReadAll(io.LimitReader(file, 4096))
	if err != nil {
		return nil, fmt.Errorf("read secret_file: %w", err)
	}
	if secret = bytes.TrimRight(secret, "\r\n"); len(secret) == 0 {
		return nil, fmt.Errorf("read secret_file: %s is empty", path)
	}
	return secret, nil
}

package witness

import (
	"bytes"
	"crypto/subtle"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"vmctl/node/model"
	"vmctl/node/transport"
	"vmctl/store/durable"
)

// tokenFile holds the token for the next enrolment. The token is replaced after each use.
const tokenFile = "token"

// ReadEnrolToken returns the token for the next enrolment from a witness's state directory.
func ReadEnrolToken(stateDir string) (string, error) {
	data, err := os.ReadFile(filepath.Join(stateDir, tokenFile))
	if err != nil {
		return "", fmt.Errorf("read the witness's token: %w", err)
	}
	return string(bytes.TrimSpace(data)), nil
}

// Invitation returns the token for the next enrolment with this machine's present address, and the command that
// uses it. With the name or the ID of a cluster, it returns the token that replaces that cluster's pins instead.
func Invitation(stateDir, cluster string) (tokenText, command string, err error) {
	if tokenText, err = ReadEnrolToken(stateDir); err != nil {
		return "", "", model.Errorf(model.NotFound, "%v", err).
			WithHint("Run this command on the witness's machine, after the witness has started once. Give its directory with --state-dir.")
	}
	if token, err := transport.ParseOneTimeToken(tokenText, transport.WitnessToken); err == nil {
		token.Addr = transport.DialableAddr(token.Addr)
		if cluster != "" {
			key, err := readOverrideKey(stateDir)
			if err != nil {
				return "", "", err
			}
			token.Secret = overrideSecret(key, cluster)
			return token.String(), "vmctl cluster revoke NODE --witness-token " + token.String(), nil
		}
		tokenText = token.String()
	}
	return tokenText, transport.CommandForToken(tokenText, transport.WitnessToken), nil
}

// ensureToken creates a token unless the file holds a valid one for this witness. A power failure
// can leave the file empty.
func (w *witnessServer) ensureToken() error {
	if _, err := readOverrideKey(w.config.StateDir); err != nil {
		if err := w.newOverrideKey(); err != nil {
			return err
		}
	}
	text, err := ReadEnrolToken(w.config.StateDir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	token, err := transport.ParseOneTimeToken(text, transport.WitnessToken)
	if err == nil && bytes.Equal(token.Fingerprint, transport.CertFingerprint(w.self.Cert)) {
		if token.Addr != w.config.Listen {
			return w.writeToken(token)
		}
		return nil
	}
	return w.newToken()
}

func (w *witnessServer) newToken() error {
	token, err := transport.NewOneTimeToken(transport.WitnessToken, w.self.Cert)
	if err != nil {
		return err
	}
	return w.writeToken(token)
}

func (w *witnessServer) writeToken(token transport.OneTimeToken) error {
	token.Addr = w.config.Listen
	return w.writeSecret(tokenFile, []byte(token.String()+"\n"))
}

// writeSecret is durable, so that a power cut does not bring back a token that was used.
func (w *witnessServer) writeSecret(name string, data []byte) error {
	err := durable.FileSystem{}.WriteFile(filepath.Join(w.config.StateDir, name), data)
	if err != nil {
		return fmt.Errorf("write the witness's token: %w", err)
	}
	return nil
}

// useToken verifies secret against the current token and calls check. If both succeed, it replaces
// the token, so that each token is valid once. renewal names the commands that print another. The caller must hold enrolMu.
func (w *witnessServer) useToken(secret []byte, renewal string, check func() error) error {
	text, err := ReadEnrolToken(w.config.StateDir)
	if err != nil {
		return err
	}
	token, err := transport.ParseOneTimeToken(text, transport.WitnessToken)
	if err != nil {
		return fmt.Errorf("the token file of the witness is damaged; remove the file and restart the witness: %w", err)
	}
	if subtle.ConstantTimeCompare(token.Secret, secret) != 1 {
		return refuse(model.Unsafe, "the token is not valid, or not valid any more; get a new one with "+renewal+" on the witness")
	}
	if err := check(); err != nil {
		return err
	}
	return w.newToken()
}

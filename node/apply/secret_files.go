package apply

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"vmctl/vm/parse"
)

// The keys that name a file with a secret, on the machine that runs the command.
const (
	secretPasswordFile = "password_file"
	secretTokenFile    = "token_file"
	secretClientFile   = "client_secret_file"
)

// besideDocument makes relative paths start at the directory of a document's file.
func besideDocument(file string, paths ...*string) {
	for _, path := range paths {
		if *path != "" && !filepath.IsAbs(*path) {
			*path = filepath.Join(filepath.Dir(file), *path)
		}
	}
}

// readSecret returns a secret without which an object cannot be created.
func (p *planner) readSecret(h Header, key, path string) string {
	if path == "" {
		p.refuse(h, "it is new here, and needs its secrets: add %s", key)
		return ""
	}

	secret, err := parse.ReadKeyFile(path)
	if err != nil {
		p.refuse(h, "%s: %v", key, err)
	}
	return string(secret)
}

// checkNewTokenFile demands a file for a token that the agent generates. It would otherwise be printed into the log of an unattended run.
func (p *planner) checkNewTokenFile(h Header, path string) {
	_, err := os.Lstat(path)
	if path == "" {
		p.refuse(h, "it is new here, and gets a new token: add %s, to which that is written", secretTokenFile)
	} else if err == nil {
		p.refuse(h, "%s: %s exists, and the new token needs a new file", secretTokenFile, path)
	}
}

// writeNewToken creates the file before the token, which the agent tells only once.
func writeNewToken(ctx context.Context, path string, create func(context.Context) (token string, _ error)) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer file.Close()

	token, err := create(ctx)
	if err != nil {
		_ = os.Remove(path) // the next run reports a file that stays
		return err
	}

	_, err = fmt.Fprintln(file, token)
	err = errors.Join(err, file.Sync())
	if err != nil {
		return fmt.Errorf("it exists now, but its token is lost, so remove it and repeat the command: %w", err)
	}
	return nil
}

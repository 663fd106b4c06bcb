package cli

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"
	"golang.org/x/crypto/ssh"

	"vmctl/node/api"
	"vmctl/vm/cloudinit"
	"vmctl/vm/parse"
)

// cloudInitFlags returns the flags that configure cloud-init in a guest. change is set for `vm
// set`.
func cloudInitFlags(change bool) []cli.Flag {
	var unchanged string
	if change {
		unchanged = "unchanged"
	}
	return []cli.Flag{
		&cli.StringFlag{Name: "user", Usage: "create the user `NAME` with cloud-init; the user can become root", DefaultText: unchanged},
		&cli.StringSliceFlag{Name: "ssh-key", Usage: "read that user's SSH public key from `FILE`; can be repeated", DefaultText: unchanged},
		&cli.StringFlag{Name: "password", Usage: "`PASSWORD` of that user; use - to be prompted", DefaultText: unchanged},
		&cli.StringSliceFlag{Name: "ip", Usage: "IP `ADDRESS` of the first NIC, such as 10.0.0.5/24, or dhcp; repeat for further NICs", DefaultText: unchanged},
		&cli.StringFlag{Name: "gateway", Usage: "default gateway `ADDRESS`, with --ip", DefaultText: unchanged},
		&cli.StringSliceFlag{Name: "dns", Usage: "DNS server `ADDRESS`, with --ip; can be repeated", DefaultText: unchanged},
		&cli.StringFlag{Name: "cloud-init", Usage: "read custom cloud-init user data from `FILE`", DefaultText: unchanged},
		&cli.StringFlag{Name: "network-config", Usage: "read cloud-init's network configuration from `FILE`, instead of --ip", DefaultText: unchanged},
	}
}

// cloudInitFields returns the spec's cloud_init fields for the flags that were given.
func cloudInitFields(c *cli.Context) (map[string]any, error) {
	fields := map[string]any{}
	if c.String("network-config") != "" { // it replaces the stored addresses
		fields["ip"], fields["gateway"], fields["dns"] = []string{}, "", []string{}
	}
	for flag, field := range map[string]string{"user": "user", "gateway": "gateway"} {
		if c.IsSet(flag) {
			fields[field] = c.String(flag)
		}
	}
	for _, flag := range []string{"ip", "dns"} {
		if c.IsSet(flag) {
			fields[flag] = c.StringSlice(flag)
		}
	}
	if c.IsSet("ssh-key") {
		files := c.StringSlice("ssh-key")
		if c.Command.Name == "set" && slices.Equal(files, []string{""}) {
			files = nil
		}

		keys := []string{}
		for _, from := range files {
			found, err := readPublicKeys(from)
			if err != nil {
				return nil, api.Errorf(api.Usage, "--ssh-key: %v", err)
			}
			keys = append(keys, found...)
		}
		fields["ssh_keys"] = keys
	}
	if c.IsSet("password") {
		password := c.String("password")
		if password == "-" {
			var err error
			if password, err = readPassword(c.App.Reader, c.App.ErrWriter); errors.Is(err, context.Canceled) {
				return nil, err
			} else if err != nil {
				return nil, api.Errorf(api.Usage, "--password: %v", err)
			}
		}
		fields["password"] = password
	}
	for flag, field := range map[string]string{"cloud-init": "user_data", "network-config": "network_config"} {
		if file := c.String(flag); file != "" {
			data, err := parse.ReadTextFile(file)
			if errors.Is(err, parse.ErrEmptyFile) {
				err = fmt.Errorf("%w; --%s '' removes the setting", err, flag)
			}
			if err != nil {
				return nil, api.Errorf(api.Usage, "--%s: %v", flag, err)
			}
			fields[field] = string(data)
		} else if c.IsSet(flag) {
			fields[field] = ""
		}
	}
	return fields, nil
}

// readPublicKeys returns the SSH public keys for one --ssh-key value, which is either the name of a
// file with keys or a public key itself.
func readPublicKeys(from string) (keys []string, err error) {
	if from == "" {
		return nil, errors.New("it is empty; name a file with a public key")
	}
	if cloudinit.CheckSSHKey(from) == nil {
		return []string{from}, nil
	}
	data, err := parse.ReadTextFile(from)
	if err != nil {
		return nil, err
	}
	if strings.Contains(string(data), "PRIVATE KEY-----") {
		return nil, fmt.Errorf("%s is a private key: give the public one, %s.pub", from, from)
	}
	if strings.HasPrefix(string(data), "PuTTY-User-Key-File") {
		return nil, fmt.Errorf("%s is a private key: give the file that PuTTYgen's \"Save public key\" writes", from)
	}
	data = rfc4716Key.ReplaceAllFunc(data, func(block []byte) []byte { return toOpenSSHKey(rfc4716Key.FindSubmatch(block)[1]) })
	for line := range strings.Lines(string(data)) {
		if line = strings.TrimSpace(line); line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		if err := cloudinit.CheckSSHKey(line); err != nil {
			return nil, fmt.Errorf("%s: %w", from, err)
		}
		keys = append(keys, line)
	}
	if len(keys) == 0 {
		return nil, fmt.Errorf("%s has no key", from)
	}
	return keys, nil
}

// rfc4716Key matches a public key in RFC 4716 format, as PuTTY saves it, and captures the base64
// data after the headers.
var rfc4716Key = regexp.MustCompile(`(?s)---- BEGIN SSH2 PUBLIC KEY ----.*?\n(AAAA[A-Za-z0-9+/=\s]+)---- END SSH2 PUBLIC KEY ----`)

// toOpenSSHKey converts the base64 data of an RFC 4716 key to an authorized_keys line. It returns
// invalid data unchanged.
func toOpenSSHKey(encoded []byte) []byte {
	data, _ := base64.StdEncoding.DecodeString(string(bytes.Join(bytes.Fields(encoded), nil)))
	key, err := ssh.ParsePublicKey(data)
	if err != nil {
		return encoded
	}
	return ssh.MarshalAuthorizedKey(key)
}

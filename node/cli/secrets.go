package cli

import (
	"context"
	"errors"
	"strings"

	"vmctl/vm/redact"
)

// redactArgSecrets removes the secrets given on the command line from err. An error message may
// quote any argument, especially a misplaced one.
func redactArgSecrets(err error, args []string) error {
	if err == nil || errors.Is(err, context.Canceled) {
		return err
	}
	e, secrets := classifyError(err), secretsIn(args)
	e.Message, e.Hint = redact.KnownSecrets(e.Message, secrets), redact.KnownSecrets(e.Hint, secrets)
	return &e
}

// secretsIn returns the values of --password and --token, and the passwords of URLs.
func secretsIn(args []string) (secrets []string) {
	for i, arg := range args {
		name, value, joined := strings.Cut(arg, "=")
		if flag := strings.TrimLeft(name, "-"); flag != name && (flag == "password" || flag == "token") {
			if !joined && i+1 < len(args) {
				value = args[i+1]
			}
			if len(value) >= minSecretLength {
				secrets = append(secrets, value)
			}
		}
		if _, rest, ok := strings.Cut(arg, "://"); ok && strings.Contains(rest, "@") {
			if _, password, ok := strings.Cut(rest[:strings.LastIndex(rest, "@")], ":"); ok && strings.ContainsAny(password, ", \t") {
				// redact.Text masks most passwords in URLs, but not one that contains a comma or
				// white space. vmctl splits option lists at commas, so an error may quote only a
				// part of such a password. Mask each part too.
				secrets = append(secrets, password)
				secrets = append(secrets, strings.Split(password, ",")...)
			}
		}
	}
	return secrets
}

// minSecretLength is the length of the shortest password or token that is masked in error messages.
// If the password "web" were masked, the name of a guest called "web" would be masked too, which
// would reveal the password.
const minSecretLength = 6

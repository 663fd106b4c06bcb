package cli

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/web"
	"vmctl/vm/parse"
)

func ssoCommand() *cli.Command {
	return &cli.Command{
		Name: "sso", Usage: "show or set up single sign-on through an OpenID Connect provider", Action: webConsoleAction(ssoShowOrSet),
		Description: "The settings apply to all hosts, and those that you leave out stay. A change ends all sessions\n" +
			"of single sign-on. Local users and login links never depend on the provider.",
		Flags: append(ssoSettingFlags(), &cli.BoolFlag{Name: "off", Usage: "turn single sign-on off, and forget its settings", DisableDefaultText: true}),
	}
}

func ssoSettingFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{Name: "issuer", Usage: "the provider's issuer `URL`"},
		&cli.StringFlag{Name: "client-id", Usage: "the `ID` under which the console is registered at the provider"},
		&cli.StringFlag{Name: "secret-file", Usage: "read the client secret from `FILE`, or - for standard input"},
		&cli.StringSliceFlag{Name: "role", Usage: "give a group a role, as `ROLE=GROUP`; repeatable, and replaces all earlier ones"},
		&cli.StringFlag{Name: "groups-claim", Usage: "`NAME` of the claim that lists a user's groups", DefaultText: "groups"},
		switchFlag("trust-addresses", "accept an address in that claim although the provider does not say that it is verified"),
		&cli.StringSliceFlag{Name: "scope", Usage: "request `SCOPE` instead of profile, email and groups; repeatable"},
		&cli.StringFlag{Name: "ca-file", Usage: "trust only the certificates in this PEM `FILE` for the provider"},
		&cli.BoolFlag{Name: "device-flow", Usage: "let users confirm a code at the provider, which needs no redirect URIs", DisableDefaultText: true},
	}
}

func ssoShowOrSet(c *cli.Context, gate api.AccessClient) (err error) {
	var settings api.SSO
	isChange := slices.ContainsFunc(ssoSettingFlags(), func(f cli.Flag) bool { return c.IsSet(f.Names()[0]) })
	switch {
	case c.Bool("off") && isChange:
		return usageErrorf(c, "--off cannot be combined with settings")
	case c.Bool("off"):
		err = gate.DisableSSO(c.Context)
	default:
		settings, err = gate.SSO(c.Context)
	}
	if err == nil && isChange {
		if err = applySSOFlags(c, &settings); err == nil {
			settings, err = gate.SetSSO(c.Context, settings)
		}
	}
	if err != nil {
		return err
	}

	return printResult(c, settings, func(w *tabwriter.Writer) { printSSO(w, settings) })
}

func applySSOFlags(c *cli.Context, s *api.SSO) (err error) {
	for flag, field := range map[string]*string{"issuer": &s.Issuer, "client-id": &s.ClientID, "groups-claim": &s.GroupsClaim} {
		if c.IsSet(flag) {
			*field = parse.Trim(c.String(flag))
		}
	}
	if c.IsSet("device-flow") {
		s.DeviceFlow = c.Bool("device-flow")
	}
	if c.IsSet("trust-addresses") {
		s.TrustAddresses = c.Bool("trust-addresses")
	}
	if c.IsSet("scope") {
		s.Scopes = parse.List(strings.Join(c.StringSlice("scope"), " "))
	}
	if c.IsSet("role") {
		s.Roles = nil
	}
	for _, mapping := range splitRoleMappings(c.StringSlice("role")) {
		name, group, _ := strings.Cut(parse.Trim(mapping), "=")
		if web.RoleNamed(name) == "" || group == "" {
			return usageErrorf(c, "--role %q: use viewer=GROUP, operator=GROUP or admin=GROUP", mapping)
		}
		s.Roles = append(s.Roles, api.GroupRole{Role: web.RoleNamed(name), Group: group})
	}
	if c.IsSet("ca-file") {
		s.CA, err = readSSOFile(c, "ca-file")
		if err != nil {
			return api.AsError(err).WithHint("The certificate must be in PEM format. `openssl x509 -inform der` converts one from DER.")
		}
		if strings.Contains(s.CA, "PRIVATE KEY") {
			return usageErrorf(c, "--ca-file: the file has a private key; give only the certificate")
		}
	}
	if c.IsSet("secret-file") {
		s.ClientSecret = new(string)
		*s.ClientSecret, err = readSSOFile(c, "secret-file")
	}
	return err
}

// splitRoleMappings splits values only at a comma before another role, because the name of an LDAP group has commas too.
func splitRoleMappings(values []string) (mappings []string) {
	for _, value := range values {
		for i, part := range strings.Split(value, ",") {
			name, _, hasGroup := strings.Cut(part, "=")
			if i == 0 || (hasGroup && web.RoleNamed(parse.Trim(name)) != "") {
				mappings = append(mappings, part)
			} else {
				mappings[len(mappings)-1] += "," + part
			}
		}
	}
	return mappings
}

// readSSOFile returns the text of the file that a flag names. An empty name removes the setting.
func readSSOFile(c *cli.Context, flag string) (string, error) {
	if c.String(flag) == "" {
		return "", nil
	}

	data, err := readInput(c, "--"+flag, c.String(flag))
	return parse.Trim(string(data)), err
}

func printSSO(w *tabwriter.Writer, s api.SSO) {
	if s.Issuer == "" {
		fmt.Fprintln(w, "single sign-on is off")
		return
	}
	fmt.Fprintf(w, "Issuer:\t%s\nClient ID:\t%s\n", s.Issuer, s.ClientID)
	fmt.Fprintf(w, "Trusted CAs:\t%s\n", ifElse(s.CA == "", "the host's", "those of --ca-file"))
	fmt.Fprintf(w, "Redirect URI:\t%s\n", ifElse(s.DeviceFlow, "none, with the device flow", "each console's address, followed by "+web.SSOCallbackPath))
	fmt.Fprintf(w, "Scopes:\t%s\nGroups claim:\t%s\n", cmp.Or(strings.Join(s.Scopes, " "), "default"), s.GroupsClaim)
	if s.TrustAddresses {
		fmt.Fprintln(w, "Addresses:\ttrusted without verification")
	}
	for _, mapped := range s.Roles {
		fmt.Fprintf(w, "Role %s:\t%s\n", web.RoleDisplayName(mapped.Role), mapped.Group)
	}
}

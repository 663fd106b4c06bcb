package cli

import (
	"context"
	"errors"
	"fmt"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/web"
)

// webConsoleCommand returns the `vmctl console` command group.
func webConsoleCommand() *cli.Command {
	accountFlags := func() []cli.Flag {
		return []cli.Flag{
			&cli.StringFlag{
				Name: "role", Usage: "`ROLE`: viewer (read-only), operator (power, displays, migration, snapshots) or admin (as root)",
				DefaultText: "viewer",
			},
			&cli.StringFlag{Name: "expire", Usage: "expire after `TIME`, such as 90d, at a date, or never", DefaultText: "never"},
		}
	}
	return commandGroup("console", "manage the web console and HTTPS API, and their users and tokens",
		&cli.Command{
			Name: "enable", Usage: "enable the web console on this node and print a one-time login link", Action: webConsoleAction(webConsoleEnable),
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "listen", Usage: "listen on `ADDRESS` and port", DefaultText: "unchanged, or :7443"},
				&cli.StringFlag{
					Name: "certificate", Usage: "PEM `FILE` with the certificate and its chain; '' for a self-signed one",
					DefaultText: "unchanged, or self-signed",
				},
				&cli.StringFlag{Name: "key", Usage: "PEM `FILE` with the certificate's private key"},
			},
		},
		&cli.Command{Name: "disable", Usage: "disable the web console on this node", Action: webConsoleAction(webConsoleDisable)},
		&cli.Command{
			Name: "token", Usage: "create an API token; it is printed only once", ArgsUsage: "NAME",
			Flags: accountFlags(), Action: webConsoleAction(accountSet, "NAME"),
		},
		&cli.Command{
			Name: "user", Usage: "create or update a user; prompts for the password or reads it from standard input", ArgsUsage: "NAME",
			Description: "With --totp, an existing user keeps the password. The command shows a key for an authenticator\n" +
				"app, and changes nothing until you have entered the app's code.",
			Flags: append(accountFlags(), &cli.BoolFlag{
				Name: "totp", Usage: "add or replace the user's second factor; --totp=false removes it", DisableDefaultText: true,
			}, switchFlag("keep-password", "change only the role or the expiry of an existing user")),
			Action: webConsoleAction(accountSet, "NAME"),
		},
		ssoCommand(),
		&cli.Command{Name: "ls", Usage: "list users and tokens", Action: webConsoleAction(accountList)},
		&cli.Command{Name: "rm", Usage: "remove a user or a token", ArgsUsage: "NAME", Action: webConsoleAction(accountRemove, "NAME")},
		&cli.Command{Name: "openapi", Usage: "print the OpenAPI specification", Action: webConsoleAction(printOpenAPI)},
	)
}

func webConsoleAction(do func(*cli.Context, api.AccessClient) error, arguments ...string) cli.ActionFunc {
	return func(c *cli.Context) error {
		if c.Command.Name == "user" && c.NArg() > 1 { // the extra argument is probably the password: do not quote it
			return usageErrorf(c, "too many arguments: give only the name; the password is prompted for, or read from standard input")
		}
		if _, err := exactArgs(c, arguments...); err != nil {
			return err
		}
		return do(c, api.AccessClient{Client: agentClient(c)})
	}
}

func webConsoleEnable(c *cli.Context, gate api.AccessClient) error {
	link, err := gate.Enable(c.Context, api.ConsoleOptions{
		Listen: c.String("listen"), Certificate: absPath(c.String("certificate")), Key: absPath(c.String("key")),
		SelfSigned: c.IsSet("certificate") && c.String("certificate") == "",
	})
	if err != nil {
		return err
	}
	return printResult(c, link, func(w *tabwriter.Writer) {
		fmt.Fprintf(c.App.ErrWriter, "If the browser shows a warning, compare the certificate's SHA-256 fingerprint with\n"+
			"%s\n"+
			"This one-time login link is valid until %s:\n", link.Fingerprint, link.Expires.Local().Format("15:04"))
		fmt.Fprintln(w, link.URL)
	})
}

func webConsoleDisable(c *cli.Context, gate api.AccessClient) error {
	if err := gate.Disable(c.Context); err != nil {
		return err
	}
	return printResult(c, struct{}{}, func(w *tabwriter.Writer) { fmt.Fprintln(w, "the console of this node is off") })
}

// parseRole converts the --role flag (viewer, operator or admin) to the API's name for that role.
// The flag may also give the API's name directly. Without the flag parseRole returns "", so that an
// existing user keeps their role.
func parseRole(c *cli.Context) (api.AccountRole, error) {
	given := c.String("role")
	if given != "" && web.RoleNamed(given) == "" {
		return "", usageErrorf(c, "--role %q: use viewer, operator or admin", given)
	}
	return web.RoleNamed(given), nil
}

func accountSet(c *cli.Context, gate api.AccessClient) (err error) {
	a := api.Account{Name: c.Args().First(), User: c.Command.Name == "user", KeepPassword: c.Bool("keep-password")}
	if a.Role, err = parseRole(c); err != nil {
		return err
	}
	if c.String("expire") == "never" {
		a.Expires = &api.Time{}
	} else if c.IsSet("expire") {
		lifetime, err := parseLifetime(c.String("expire"), time.Now())
		if err != nil || lifetime <= 0 {
			return usageErrorf(c, "--expire %s: use a time such as 12h or 90d, or a date in the future", c.String("expire"))
		}
		a.Expires = &api.Time{Time: time.Now().Add(lifetime)}
	}
	if c.IsSet("totp") {
		return accountSetTOTP(c, gate, a)
	}
	if a.User && !a.KeepPassword {
		a.Secret, err = readPassword(c.App.Reader, c.App.ErrWriter)
		if errors.Is(err, context.Canceled) {
			return err
		}
		if err != nil {
			return api.Errorf(api.Usage, "read the password: %v", err)
		}
	}
	if a, err = gate.SetAccount(c.Context, a); err != nil {
		return err
	}
	reportExpiry(c, a.Name, a.Expires)
	return printResult(c, a, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, ifElse(a.User, a.Name+" has the role "+web.RoleDisplayName(a.Role), a.Secret))
	})
}

func accountList(c *cli.Context, gate api.AccessClient) error {
	all, err := gate.Accounts(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, all, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, "NAME\tKIND\tROLE\tEXPIRES")
		for _, a := range all {
			expires := "never"
			if a.Expires != nil {
				expires = a.Expires.Local().Format(time.DateTime)
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", a.Name, ifElse(a.User, "user", "token")+ifElse(a.TOTP, "+totp", ""), web.RoleDisplayName(a.Role), expires)
		}
	})
}

func accountRemove(c *cli.Context, gate api.AccessClient) error {
	if err := gate.RemoveAccount(c.Context, c.Args().First()); err != nil {
		return err
	}
	return printResult(c, struct{}{}, func(w *tabwriter.Writer) { fmt.Fprintln(w, c.Args().First(), "removed") })
}

func printOpenAPI(c *cli.Context, _ api.AccessClient) error {
	document, err := api.OpenAPI()
	if err == nil {
		_, err = fmt.Fprintf(c.App.Writer, "%s\n", document)
	}
	return err
}

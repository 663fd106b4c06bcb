package cli

import (
	"cmp"
	"fmt"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/remote"
	"vmctl/vm/parse"
)

func remoteCommand() *cli.Command {
	return commandGroup("remote", "manage the sites that --remote reaches over HTTPS",
		&cli.Command{
			Name: "add", Usage: "store the URL, certificate and token of a site", ArgsUsage: "NAME URL [URL]",
			Description: "At the site, run 'vmctl console enable' on each host, and 'vmctl console token' on one. The\n" +
				"certificate's key is pinned. The other hosts are found through the first; in a pair, give the\n" +
				"second URL too if that host is behind NAT. The list is in ~/.config/vmctl/remotes.",
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "token", Usage: "API `TOKEN` of the site; - reads it from standard input"},
				&cli.StringFlag{
					Name: "fingerprint", Usage: "accept only the certificate with this `SHA256`, as 'vmctl console enable' prints it",
					DefaultText: "ask at the terminal",
				},
				&cli.BoolFlag{Name: "system-ca", Usage: "pin nothing, and verify the certificates with this machine's CAs", DisableDefaultText: true},
				&cli.BoolFlag{Name: "replace", Usage: "update an existing remote; without --token it keeps its token", DisableDefaultText: true},
			},
			Action: remoteAdd,
		},
		&cli.Command{Name: "ls", Usage: "list the remotes without contacting them", Action: remoteList},
		&cli.Command{Name: "rm", Usage: "remove a remote; its token stays valid at the site", ArgsUsage: "NAME", Action: remoteRemove},
	)
}

func remoteAdd(c *cli.Context) error {
	args, err := exactArgs(c, []string{"NAME", "URL", "URL"}[:min(max(c.NArg(), 2), 3)]...)
	for i := 1; err == nil && i < len(args); i++ {
		args[i], err = remote.NormalizeURL(args[i])
	}
	store, storeErr := remote.UserStore()
	if err = cmp.Or(err, storeErr, rejectEmpty(c, "token", "fingerprint")); err != nil {
		return err
	}
	old, err := store.Get(args[0])
	switch {
	case err == nil && !c.Bool("replace"):
		return api.Errorf(api.Conflict, "remote %s already exists", old.Name).WithHint("Use --replace to update it.")
	case err != nil && api.AsError(err).Code != api.NotFound:
		return err
	case c.Bool("system-ca") && c.IsSet("fingerprint"):
		return usageErrorf(c, "give --fingerprint or --system-ca, not both")
	}
	site := remote.Site{Name: args[0], Token: cmp.Or(c.String("token"), old.Token)}
	if site.Token == "-" {
		if site.Token, err = readToken(c); err != nil {
			return err
		}
	}
	if site.Token = strings.TrimSpace(site.Token); site.Token == "" {
		return usageErrorf(c, "--token is missing")
	}
	first, err := site.TrustHost(c.Context, args[1], groundsForTrust(c, old))
	if err != nil {
		return err
	}

	site.Hosts = []remote.Host{first}
	site, warnings, err := site.Complete(c.Context, args[2:])
	if site = site.InOrderOf(old); err == nil {
		err = store.Put(site)
	}
	if err != nil {
		return err
	}
	printWarnings(c, warnings...)
	return printResult(c, site, func(w *tabwriter.Writer) { printRemotes(w, site) })
}

func readToken(c *cli.Context) (string, error) {
	if terminal := terminalFile(c.App.Reader); terminal != nil {
		typed, err := promptSecrets(terminal, c.App.ErrWriter, "Token: ")
		return parse.Unwrap(strings.Join(typed, "")), err
	}
	text, err := readInput(c, "the token", "-")
	return parse.Unwrap(string(text)), err
}

// groundsForTrust lets a person confirm only a site's first certificate, because a changed one deserves more than a keystroke.
func groundsForTrust(c *cli.Context, old remote.Site) remote.Trust {
	trust := remote.Trust{SystemCA: c.Bool("system-ca"), Fingerprint: c.String("fingerprint")}
	for _, known := range old.Hosts {
		trust.KnownPins = append(trust.KnownPins, known.Pin)
	}

	if len(old.Hosts) == 0 && isTerminal(c.App.Reader) {
		trust.Confirm = func(fingerprint string) bool {
			fmt.Fprintf(c.App.ErrWriter, "The certificate has the fingerprint\n  %s\nDid `vmctl console enable` print the same? [y/N] ", fingerprint)
			return readConfirmation(c.App.Reader)
		}
	}
	return trust
}

func printRemotes(w *tabwriter.Writer, sites ...remote.Site) {
	fmt.Fprintln(w, "REMOTE\tNODE\tURL\tPINNED KEY")
	for _, site := range sites {
		for _, host := range site.Hosts {
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", site.Name, host.Node, host.URL, cmp.Or(host.Pin, "none; system CAs"))
		}
	}
}

func remoteList(c *cli.Context) error {
	_, err := exactArgs(c)
	store, storeErr := remote.UserStore()
	if err = cmp.Or(err, storeErr); err != nil {
		return err
	}
	names, err := store.Names()
	if err != nil {
		return err
	}
	sites := []remote.Site{}
	for _, name := range names {
		if site, err := store.Get(name); err != nil {
			printWarnings(c, api.AsError(err).Message)
		} else {
			sites = append(sites, site)
		}
	}
	return printResult(c, sites, func(w *tabwriter.Writer) { printRemotes(w, sites...) })
}

func remoteRemove(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	store, storeErr := remote.UserStore()
	if err = cmp.Or(err, storeErr); err == nil {
		err = store.Remove(args[0])
	}
	if err != nil {
		return err
	}
	return printResult(c, struct{}{}, func(w *tabwriter.Writer) { fmt.Fprintf(w, "remote %s removed\n", args[0]) })
}

func statusOfAllRemotes(c *cli.Context) error {
	timeout, err := nonNegativeDuration(c, "timeout")
	store, storeErr := remote.UserStore()
	if err = cmp.Or(err, storeErr, rejectEmpty(c, "metrics-file")); err != nil {
		return err
	}
	sites, err := store.Survey(c.Context, timeout)
	if err = cmp.Or(c.Context.Err(), err); err != nil {
		return err
	}
	if len(sites) == 0 {
		return api.Errorf(api.NotFound, "there are no remotes").WithHint("See `vmctl remote add --help`.")
	}
	if file := c.String("metrics-file"); file != "" {
		err = writeSiteMetrics(file, sites, time.Now())
	}
	if err == nil && c.Bool("check") {
		err = checkSites(sites)
	}
	return cmp.Or(printSites(c, sites), err)
}

func printSites(c *cli.Context, sites []remote.Summary) error {
	return printResult(c, sites, func(w *tabwriter.Writer) {
		fmt.Fprintln(w, "REMOTE\tSTATE\tRUNNING\tALARMS\tVERSION\tOLDEST BACKUP\tSUMMARY")
		for _, s := range sites {
			figures := fmt.Sprintf("%d of %d\t%d\t%s\t%s", s.Running, s.Guests, s.Alarms, tableCell(strings.Join(s.Versions, ", ")), oldestBackupText(s))
			health := strings.ToUpper(strings.ReplaceAll(string(s.Health), "-", " "))
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", s.Name, health, ifElse(len(s.Versions) > 0, figures, "-\t-\t-\t-"), tableCell(s.Summary))
		}
	})
}

func oldestBackupText(s remote.Summary) string {
	if s.BackupAgeSeconds == nil {
		return ifElse(s.Guests > 0, "NONE", "-")
	}
	age := time.Duration(*s.BackupAgeSeconds) * time.Second
	text := fmt.Sprintf("%.0f min", age.Minutes())
	if age >= 48*time.Hour {
		text = fmt.Sprintf("%.0f days", age.Hours()/24)
	} else if age >= 2*time.Hour {
		text = fmt.Sprintf("%.0f h", age.Hours())
	}
	return text + ifElse(s.WithoutBackup > 0, fmt.Sprintf(", %d without", s.WithoutBackup), "")
}

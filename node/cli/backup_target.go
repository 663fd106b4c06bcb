package cli

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/parse"
)

func backupTargetCommand() *cli.Command {
	return commandGroup("place", "where backups are kept: directories and buckets", targetAddCommand("add", "use a directory or a bucket for backups"), &cli.Command{
		Name: "ls", Usage: "list places, and whether they can be used", Action: targetList,
	}, &cli.Command{
		Name: "rm", Usage: "do not use a place any more; the backups there stay", ArgsUsage: "NAME", Action: targetRemove,
		Description: "To use it again its key is needed.",
	})
}

// targetAddCommand returns the command that adds a backup target. It is registered under two names,
// because other backup tools call this step "init".
func targetAddCommand(name, usage string) *cli.Command {
	return &cli.Command{
		Name: name, Usage: usage, ArgsUsage: "NAME dir:PATH|s3:URL",
		Description: "A place that is new is made ready, and sealed by a key: without it nobody can read the backups there, you neither.\n" +
			"It is shown once. Keep it where you find it when both hosts are lost.\n" +
			"A place that has backups is opened by its key, also by hosts that have never seen it. Both nodes know it then.\n\n" +
			"The access key, region and CA of a bucket are found as the AWS CLI finds them: in AWS_ACCESS_KEY_ID,\n" +
			"AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN and their like, or in a profile of ~/.aws. Both nodes store them.\n\n" +
			"Examples:\n   vmctl backup place add nas dir:/mnt/nas/vmctl --key-file /root/backup.key\n" +
			"   vmctl backup place add cloud s3:https://s3.example.com/bucket/site --credentials /root/s3",
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "key-file", Usage: "read the key from this `FILE`, or write the new one there", EnvVars: []string{"VMCTL_BACKUP_KEY_FILE"}},
			&cli.StringFlag{Name: "credentials", Usage: "read the bucket's access key from this `FILE`"},
			&cli.StringFlag{Name: "region", Usage: "`REGION` of the bucket; default: $AWS_REGION, $AWS_DEFAULT_REGION, the profile's, or the server is asked"},
			&cli.StringFlag{Name: "profile", Usage: "use the profile `NAME` of --credentials or ~/.aws; default: $AWS_PROFILE, or 'default'"},
			&cli.StringFlag{Name: "ca-file", Usage: "also trust the certificates in this PEM `FILE`; default: $AWS_CA_BUNDLE, or the profile's ca_bundle"},
			&cli.StringFlag{Name: "limit", Usage: "backups take no more than this `SIZE` there, such as 500G; default: what is free"},
		},
		Action: targetAdd,
	}
}

func targetAdd(c *cli.Context) error {
	args, err := exactArgs(c, "NAME", "PLACE")
	if err != nil {
		return err
	}
	options := api.BackupPlaceOptions{Name: args[0], URL: args[1]}
	if limitText := c.String("limit"); limitText != "" {
		limit, err := vm.ParseSize(limitText)
		if err != nil || limit < 64*vm.MiB {
			return usageErrorf(c, "--limit: %q is no size of 64M or more", limitText)
		}
		options.LimitBytes = int64(limit)
	}
	if path, ok := strings.CutPrefix(options.URL, "dir:"); ok && !filepath.IsAbs(path) { // the agent has a different working directory
		if path, err = filepath.Abs(path); err != nil {
			return usageErrorf(c, "%v", err)
		}
		options.URL = "dir:" + path
	}
	if strings.HasPrefix(options.URL, "s3:") {
		if err := addBucketSettings(c, &options); err != nil {
			return err
		}
	}
	file := c.String("key-file")
	if file != "" {
		key, err := parse.ReadFile(file)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return usageErrorf(c, "--key-file: %v", err)
		}
		if options.Key = strings.TrimRight(string(key), "\r\n"); err == nil && options.Key == "" {
			return usageErrorf(c, "--key-file: %s is empty", file)
		}
	}
	target, err := backupClient(c).AddPlace(c.Context, options)
	if err != nil && file != "" && options.Key == "" && strings.Contains(err.Error(), "no key was given") {
		return api.AsError(err).WithHint("There is no file %s. Give the one that has the key of these backups: --key-file FILE.", file)
	}
	if err != nil {
		return err
	}
	for _, warning := range target.Warnings {
		fmt.Fprintln(sanitizeOutput(c.App.ErrWriter), "vmctl: warning: "+warning)
	}
	stored := false
	if file != "" && target.Key != "" {
		if err := writeKeyFile(file, target.Key); err != nil { // not fatal: the key is still printed below, this one time
			fmt.Fprintf(sanitizeOutput(c.App.ErrWriter), "vmctl: warning: the key could not be stored: %v\n", err)
		} else {
			stored = true
		}
	}
	return printResult(c, target, func(w *tabwriter.Writer) {
		if !target.New {
			fmt.Fprintf(w, "place %s has %s\n", target.Name, pluralize(target.Backups, "backup"))
			return
		}
		fmt.Fprintf(w, "place %s is ready\n", target.Name)
		if target.Key != "" {
			fmt.Fprintf(w, "\n   key: %s\n\nWithout this key nobody can read the backups. It is not shown again%s.\n", target.Key, ifElse(stored, "; it is in "+file, ": keep it outside of both hosts"))
		}
	})
}

// writeKeyFile writes the key to a new file that only its owner can read. It fails if the file
// exists.
func writeKeyFile(path, key string) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = file.WriteString(key + "\n")
	return errors.Join(err, file.Sync(), file.Close())
}

func targetList(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	list, err := backupClient(c).Places(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, append([]api.BackupPlace{}, list...), func(w *tabwriter.Writer) {
		if len(list) == 0 {
			fmt.Fprintln(w, "there are no places yet; see `vmctl backup place add --help`")
			return
		}
		fmt.Fprintln(w, "PLACE\tURL\tBACKUPS\tLEFT\tSTATE")
		for _, p := range list {
			if p.Reason != "" {
				fmt.Fprintf(w, "%s\t%s\t-\t-\tAWAY: %s\n", p.Name, p.URL, strings.TrimPrefix(p.Reason, "the place is away: "))
				continue
			}
			state := "ready" + ifElse(p.Sealed, "", ", not sealed")
			if p.ReadOnly {
				state = "READ-ONLY: backups can be restored, and none made"
			}
			left := "-"
			if p.LeftBytes != nil {
				left = formatBytes(*p.LeftBytes)
			}
			fmt.Fprintf(w, "%s\t%s\t%d\t%s\t%s\n", p.Name, p.URL, p.Backups, left, state)
		}
		printScheduleTable(w, list)
	})
}

func targetRemove(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	if err := backupClient(c).RemovePlace(c.Context, args[0]); err != nil {
		return err
	}
	return printResult(c, struct{}{}, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "place %s is not used any more; its backups stay, and its key is needed to use them\n", args[0])
	})
}

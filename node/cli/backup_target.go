package cli

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/disk"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

func backupTargetCommand() *cli.Command {
	return commandGroup("target", "manage backup targets: directories and S3 buckets",
		targetAddCommand("add", "add a directory or an S3 bucket as a backup target"),
		&cli.Command{Name: "ls", Usage: "list backup targets with their status and schedules", Action: targetList},
		targetRekeyCommand(),
		&cli.Command{
			Name: "rm", Usage: "remove a backup target; the backups in it are not deleted", ArgsUsage: "NAME", Action: targetRemove,
			Description: "The hosts keep a key that vmctl has generated, so that you can add the target again.",
		},
	)
}

// targetAddCommand returns the command that adds a backup target. It is registered both as `backup
// target add` and as `backup init`, the name that other backup tools use.
func targetAddCommand(name, usage string) *cli.Command {
	return &cli.Command{
		Name: name, Usage: usage, ArgsUsage: "NAME dir:PATH|s3:URL",
		Description: "Adding a new target creates an encrypted repository. If you lose the key, the backups cannot be\nrecovered. " +
			"Store the key where it survives the loss of all hosts.\n\n" +
			"Adding a target that already holds backups requires its key, and works on any host. The target\n" +
			"is configured on all nodes.\n" +
			"\n" +
			"A bucket's access key, region and CA are looked up as in the AWS CLI: in AWS_ACCESS_KEY_ID,\n" +
			"AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN and related variables, or in a profile in ~/.aws.\n" +
			"All nodes store these settings.",
		Flags: []cli.Flag{
			&cli.StringFlag{
				Name: "key-file", Usage: "read the encryption key from `FILE`, or write a new key to it", EnvVars: []string{"VMCTL_BACKUP_KEY_FILE"},
			},
			&cli.StringFlag{Name: "credentials", Usage: "read the bucket's access key from this `FILE`"},
			&cli.StringFlag{Name: "region", Usage: "bucket `REGION`; default: $AWS_REGION, $AWS_DEFAULT_REGION, the profile, or ask the server"},
			&cli.StringFlag{Name: "profile", Usage: "use profile `NAME` from --credentials or ~/.aws; default: $AWS_PROFILE, or 'default'"},
			&cli.StringFlag{Name: "ca-file", Usage: "also trust the certificates in this PEM `FILE`; default: $AWS_CA_BUNDLE, or the profile's ca_bundle"},
			&cli.StringFlag{Name: "limit", Usage: "limit the backups in this target to `SIZE`, such as 500G, or 0 for no limit; default: its current limit, or none"},
			&cli.StringFlag{Name: "lock", Usage: "keep the backups under S3 object lock for `TIME` ahead, such as 30d, or 0 to stop; default: its current lock, or none"},
			&cli.StringFlag{Name: "as-of", Usage: "add the bucket read-only, as it was at `TIME`, such as \"2027-01-31 14:30\" or 2d"},
			switchFlag("force", "accept a directory in the host's memory"),
		},
		Action: targetAdd,
	}
}

func targetAdd(c *cli.Context) error {
	args, err := exactArgs(c, "NAME", "dir:PATH|s3:URL")
	if err != nil {
		return err
	}
	options := api.BackupTargetOptions{Name: args[0], URL: args[1]}
	limitText := c.String("limit")
	if limitText != "" && limitText != "0" {
		limit, err := specs.ParseSize(limitText)
		if err != nil || limit < 64*specs.MiB {
			return usageErrorf(c, "--limit: %q is not a size of 64M or more", limitText)
		}
		options.LimitBytes = int64(limit)
	}
	// Make the path absolute, because the agent has a different working directory.
	if path, ok := strings.CutPrefix(options.URL, "dir:"); ok && !filepath.IsAbs(path) {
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
	err = addLockSettings(c, &options, time.Now())
	if err != nil {
		return err
	}
	file := c.String("key-file")
	if file != "" {
		key, err := parse.ReadKeyFile(file)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return usageErrorf(c, "--key-file: %v", err)
		}
		options.Key = string(key)
	}
	var limitErr error
	if limitText == "" {
		options.LimitBytes, limitErr = currentLimit(c, options.Name)
	}
	backups := backupClient(c)
	backups.Force = c.Bool("force")
	target, err := backups.AddPlace(c.Context, options)
	if err != nil {
		return withKeyFileHint(err, file, options.Key)
	}
	printWarnings(c, target.Warnings...)
	if limitErr != nil && !target.New {
		printWarnings(c, fmt.Sprintf("the target has no limit, because its former settings could not be read: %v", limitErr))
	}
	stored := false
	if file != "" && target.Key != "" {
		if err := writeKeyFile(file, target.Key); err != nil { // not fatal: the key is printed below, which is the user's only chance to save it
			printWarnings(c, fmt.Sprintf("the key could not be stored: %v", err))
		} else {
			stored = true
		}
	}
	return printResult(c, target, func(w *tabwriter.Writer) {
		if !target.New {
			fmt.Fprintf(w, "backup target %s has %s%s\n", target.Name, pluralize(target.Backups, "backup"), lockText(target))
			return
		}
		fmt.Fprintf(w, "backup target %s is ready%s\n", target.Name, lockText(target))
		if target.Key != "" {
			fmt.Fprintf(w, "\n"+
				"   key: %s\n"+
				"\n"+
				"The backups cannot be recovered without this key. %sStore it somewhere other than on this cluster's hosts.\n",
				target.Key, ifElse(stored, "It was saved to "+file+". ", ""))
		}
	})
}

// currentLimit returns 0 for a new target. The client keeps the limit, because the API replaces it in every release.
func currentLimit(c *cli.Context, name string) (int64, error) {
	targets, err := backupClient(c).Places(c.Context)
	for _, target := range targets {
		if target.Name == name {
			return target.LimitBytes, nil
		}
	}
	return 0, err
}

// writeKeyFile writes the key to a new file that only its owner can read. It fails if the file
// exists.
func writeKeyFile(path, key string) error { return writeNewFile(path, key+"\n") }

func writeNewFile(path, text string) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = file.WriteString(text)
	return errors.Join(err, file.Sync(), file.Close(), disk.SyncDirectory(filepath.Dir(path)))
}

func targetList(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	list, err := backupClient(c).Places(c.Context)
	if err != nil {
		return err
	}
	return printResult(c, append([]api.BackupTarget{}, list...), func(w *tabwriter.Writer) {
		if len(list) == 0 {
			fmt.Fprintln(w, "there are no backup targets yet; see `vmctl backup target add --help`")
			return
		}
		fmt.Fprintln(w, "TARGET\tURL\tBACKUPS\tFREE\tSTATE")
		for _, p := range list {
			if p.Reason != "" {
				fmt.Fprintf(w, "%s\t%s\t-\t-\tUNREACHABLE: %s\n", p.Name, p.URL, strings.TrimPrefix(p.Reason, "the target is unavailable: "))
				continue
			}
			state := "ready" + ifElse(p.Sealed, "", ", not encrypted") + ifElse(p.EarlierKey, ", with an earlier key", "") + lockText(p)
			if p.ReadOnly {
				state = "READ-ONLY: backups can be restored but not created"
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
		fmt.Fprintf(w, "backup target %s removed; its backups were not deleted\n", args[0])
	})
}

// withKeyFileHint explains a wrong key by what is amiss with the file that it was read from.
func withKeyFileHint(err error, file, key string) error {
	refusal := api.AsError(err)
	switch {
	case file == "" || refusal.Cause != api.CauseWrongKey:
		return err
	case key == "":
		return refusal.WithHint("There is no file %s. Pass the file that holds this target's key with --key-file FILE.", file)
	case strings.Contains(key, "\x00"):
		return refusal.WithHint("%s has NUL bytes. If it is UTF-16 without a byte order mark, pass a copy in UTF-8.", file)
	}
	return err
}

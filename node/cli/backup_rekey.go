package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/snapshot/repository"
	"vmctl/vm/disk"
	"vmctl/vm/parse"
)

const rekeyLimits = "The data is not encrypted again. Whoever has the old key and has opened or copied the repository\n" +
	"before the change can decrypt every backup in it that they can fetch, including future ones.\n" +
	"After a theft, also replace the storage's credentials. If the thief may have reached the storage,\n" +
	"or the host was running when it was taken, back up to a new target instead."

func targetRekeyCommand() *cli.Command {
	return &cli.Command{
		Name: "rekey", Usage: "change the encryption key of a backup target", ArgsUsage: "NAME",
		Description: "The new key is saved or shown before the old one stops working. Backups and restores continue.\n" +
			"For rotated disks, repeat the command with the same --key-file for each disk.\n\n" + rekeyLimits,
		Flags: []cli.Flag{
			&cli.StringFlag{Name: "key-file", Usage: "read the new key from `FILE`, or write a new key to it; default: show one at the terminal"},
			&cli.BoolFlag{Name: "force", Usage: "continue although a node does not answer, or other clusters use the target", DisableDefaultText: true},
		},
		Action: targetRekey,
	}
}

func targetRekey(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err = cmp.Or(err, rejectEmpty(c, "key-file")); err != nil {
		return err
	}
	file := c.String("key-file")
	if file == "" && !isTerminal(c.App.Reader) {
		return usageErrorf(c, "--key-file is needed without a terminal, so that the new key cannot get lost")
	}
	if file == "-" {
		return usageErrorf(c, "--key-file takes a file; use /dev/stdin to read the key from standard input")
	}
	key, err := parse.ReadKeyFile(file)
	isGenerated := errors.Is(err, fs.ErrNotExist)
	if isGenerated {
		key = []byte(repository.NewKey())
	} else if err != nil {
		return usageErrorf(c, "--key-file: %v", err)
	}
	options := api.RekeyOptions{Key: string(key), Force: c.Bool("force"), DryRun: true}
	if _, err := backupClient(c).Rekey(c.Context, args[0], options); err != nil {
		return err
	}
	if file == "" {
		err = confirmKeyStored(c, options.Key)
	} else if err = secureKeyFile(file, options.Key, isGenerated); err != nil {
		err = api.Errorf(api.Failed, "save the new key: %v", err).WithHint("Nothing was changed.")
	}
	if err != nil {
		return err
	}
	if isGenerated && file != "" {
		fmt.Fprintf(c.App.ErrWriter, "%s did not exist, so a new key was generated and saved there.\n", file)
	}
	fmt.Fprintln(c.App.ErrWriter, "Keep both keys until this command has succeeded: an interrupted change can complete later.")
	options.DryRun = false
	target, err := backupClient(c).Rekey(c.Context, args[0], options)
	if err != nil {
		failure := api.AsError(err)
		return failure.WithHint("%s", strings.TrimSpace(failure.Hint+" Keep both keys, and repeat the command with the same new key."))
	}
	printWarnings(c, target.Warnings...)
	defer fmt.Fprintf(c.App.ErrWriter, "\n%s\n\n%s\n", rekeyLimits, ifElse(strings.HasPrefix(target.URL, "s3:"),
		"In a versioned bucket, delete the old versions of vmctl-repository and vmctl-repository.copy.\n"+
			"Object lock prevents that, so after a theft a locked bucket needs a new target.\n"+
			"Keep the old key for copies of the bucket, and for --as-of an earlier time.",
		"Rotated disks, copies and file system snapshots still have the old key. Keep it for them."))
	return printResult(c, target, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "backup target %s now opens only with the new key%s\n",
			target.Name, ifElse(file != "", " in "+file+"; store it somewhere other than on this cluster's hosts", ""))
	})
}

func confirmKeyStored(c *cli.Context, key string) error {
	fmt.Fprintf(c.App.ErrWriter, "   key: %s\n\nThe backups cannot be recovered without this key, and it is not shown again.\n"+
		"Have you stored it somewhere other than on this cluster's hosts? [y/N] ", key)
	if !readConfirmation(c.App.Reader) {
		return api.Errorf(api.Unsafe, "the new key was not stored, so nothing was changed")
	}
	return nil
}

// secureKeyFile makes sure that a power cut cannot take the key file, even one that the user has written a moment ago.
func secureKeyFile(path, key string, isGenerated bool) error {
	if isGenerated {
		return writeKeyFile(path, key)
	}
	if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() {
		_, _ = disk.Sync(path), disk.SyncDirectory(filepath.Dir(path)) // read-only media refuse this, and do not need it
	}
	return nil
}

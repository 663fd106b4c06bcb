package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"github.com/coreos/go-systemd/v22/daemon"

	"vmctl/node/model"
	"vmctl/node/unlock"
	"vmctl/node/version"
	"vmctl/node/witness"
)

const usage = `This vmctl has only the witness, which decides failovers for clusters of hosts.

   vmctl witness run      run the witness in the foreground
   vmctl witness token    print the token that adds this witness to a cluster

`

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:])
	if stop(); err != nil {
		e := model.AsError(err)
		if fmt.Fprintln(os.Stderr, "vmctl:", e.Message); e.Hint != "" {
			fmt.Fprintln(os.Stderr, " ", e.Hint)
		}
		os.Exit(max(1, map[model.Code]int{model.Usage: 2, model.NotFound: 3, model.Conflict: 4}[e.Code]))
	}
}

func run(ctx context.Context, args []string) error {
	config := witness.Config{Log: slog.New(slog.NewTextHandler(os.Stderr, nil))}
	hostname, _ := os.Hostname() // witness.Run asks for --name if there is none
	flags := flag.NewFlagSet("vmctl", flag.ExitOnError)
	flags.Usage = func() { fmt.Fprint(flags.Output(), usage); flags.PrintDefaults() }
	flags.StringVar(&config.StateDir, "state-dir", witness.DefaultStateDir, "`DIR` for the witness's votes and identity")
	flags.StringVar(&config.Listen, "listen", witness.DefaultListen, "listen for nodes on `ADDR:PORT`")
	flags.StringVar(&config.Name, "name", hostname, "`NAME` of this witness")
	output, showVersion := flags.String("output", "table", "`FORMAT` of the token: table or json"), flags.Bool("version", false, "print the version")
	cluster := flags.String("cluster", "", "print the token that replaces the pinned keys of the cluster with this `NAME` or ID")
	command := "vmctl"
	for _ = flags.Parse(args); flags.NArg() > 0; _ = flags.Parse(flags.Args()[1:]) { // Parse exits after an error
		command += " " + flags.Arg(0)
	}
	switch {
	case *showVersion:
		fmt.Println("vmctl version", version.String())
		return nil
	case command == "vmctl witness run":
		if !unlock.WaitForWitness(ctx, config.Log, config.StateDir) {
			return nil
		}
		return witness.Run(ctx, config, func(addr string) {
			config.Log.Info("witness is ready", "name", config.Name, "listen", addr)
			_, _ = daemon.SdNotify(false, daemon.SdNotifyReady)
		})
	case command == "vmctl witness token":
		token, command, err := witness.Invitation(config.StateDir, *cluster)
		if err != nil {
			return err
		}
		if *output == "json" {
			return json.NewEncoder(os.Stdout).Encode(map[string]string{"token": token, "command": command})
		}
		fmt.Println(token)
		fmt.Fprintf(os.Stderr, "On any host of the cluster, run:\n  %s\n", command)
		return nil
	}
	return model.Errorf(model.Usage, "this build has only `vmctl witness run` and `vmctl witness token`").WithHint("Run all other commands on a host.")
}

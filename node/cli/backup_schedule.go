package cli

import (
	"cmp"
	"fmt"
	"slices"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
)

// backupSchedule changes what the flags name. It merges them here, because the API replaces a plan whole in every release.
func backupSchedule(c *cli.Context) error {
	name, err := optionalArg(c, "VM")
	if err != nil {
		return err
	}
	if _, err := parseRetention(c, api.BackupRetention{}); err != nil {
		return err
	}
	if err := rejectEmpty(c, "schedule"); err != nil {
		return err
	}

	target, err := scheduleTarget(c)
	if err != nil {
		return err
	}
	if c.String("schedule") == "off" {
		return removeSchedule(c, target, name)
	}

	current, err := planInForce(c, target, name)
	if err != nil {
		return err
	}
	plan, err := changedPlan(c, current)
	if err != nil {
		return err
	}
	plan.VM = name
	plan, err = backupClient(c).Plan(c.Context, target.Name, plan)
	if err != nil {
		return err
	}

	printPlanWarning(c, plan)
	return printResult(c, plan, func(w *tabwriter.Writer) {
		fmt.Fprintf(w, "%s: backup schedule is %s; retention: %s%s%s\n", scheduleSubject(name), plan.Schedule, backupconfig.RetentionText(plan.Keep),
			ifElse(plan.NoMemory, "; without memory", ""), quiesceText(plan.Quiesce))
		if plan.NextRuns != nil {
			fmt.Fprintf(w, "next runs: %s\n", formatRuns(*plan.NextRuns))
		}
	})
}

func printPlanWarning(c *cli.Context, plan api.BackupPlan) {
	if plan.Warning != "" {
		printWarnings(c, plan.Warning)
	}
}

func quiesceText(choice *bool) string {
	if choice == nil {
		return ""
	}
	return ifElse(*choice, "; quiesced", "; not quiesced")
}

func scheduleSubject(name string) string {
	return cmp.Or(name, "every guest without a schedule of its own")
}

func scheduleTarget(c *cli.Context) (api.BackupTarget, error) {
	targets, err := backupClient(c).Places(c.Context)
	if err != nil {
		return api.BackupTarget{}, err
	}

	name := c.String("to")
	if name == "" && len(targets) != 1 {
		return api.BackupTarget{}, usageErrorf(c, "--to is missing: there are %s", pluralize(len(targets), "backup target"))
	}
	for _, target := range targets {
		if name == "" || target.Name == name {
			return target, nil
		}
	}
	return api.BackupTarget{Name: name}, nil // the agent refuses it
}

// planInForce returns a guest's own plan, or else the one for all guests, or else an empty one.
func planInForce(c *cli.Context, target api.BackupTarget, guest string) (api.BackupPlan, error) {
	if guest != "" {
		vm, err := agentClient(c).VM(c.Context, guest) // it may be a UUID
		if err != nil {
			return api.BackupPlan{}, err
		}
		if own, exists := findPlan(target, vm.Name); exists {
			return own, nil
		}
	}

	common, _ := findPlan(target, "")
	return common, nil
}

func findPlan(target api.BackupTarget, guest string) (_ api.BackupPlan, exists bool) {
	i := slices.IndexFunc(target.Plans, func(plan api.BackupPlan) bool { return plan.VM == guest })
	if i < 0 {
		return api.BackupPlan{}, false
	}
	return target.Plans[i], true
}

func changedPlan(c *cli.Context, plan api.BackupPlan) (_ api.BackupPlan, err error) {
	plan.Schedule = cmp.Or(c.String("schedule"), plan.Schedule)
	if plan.Schedule == "" {
		return plan, usageErrorf(c, "--schedule is missing: the --keep flags set the retention of a schedule")
	}

	if c.IsSet("no-memory") {
		plan.NoMemory = c.Bool("no-memory")
	}
	plan.Quiesce = cmp.Or(quiesceChoice(c), plan.Quiesce)
	plan.Keep, err = parseRetention(c, plan.Keep)
	return plan, err
}

func removeSchedule(c *cli.Context, target api.BackupTarget, name string) error {
	plan, err := backupClient(c).Plan(c.Context, target.Name, api.BackupPlan{VM: name, Schedule: "off", Off: true})
	if err != nil {
		return err
	}

	printPlanWarning(c, plan)
	return printResult(c, plan, func(w *tabwriter.Writer) {
		if plan.WasOff {
			fmt.Fprintf(w, "%s: no backup schedule to remove from target %s\n", scheduleSubject(name), target.Name)
		} else {
			fmt.Fprintf(w, "%s: backup schedule removed\n", scheduleSubject(name))
		}
	})
}

package apply

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/node/backupconfig"
	"vmctl/snapshot/schedule"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

func (p *planner) planTargets(ctx context.Context, desired *Desired) error {
	if len(desired.targets)+len(desired.schedules) == 0 { // listing contacts every target
		return nil
	}
	backups := api.BackupClient{Client: p.agent}
	existing, err := backups.Places(ctx)
	for _, target := range existing {
		p.targets[target.Name] = target
	}
	names := map[string]string{} // by location
	for _, d := range desired.targets {
		if location := backupconfig.CanonicalURL(d.URL); !d.absent() {
			if other := names[location]; other != "" {
				p.refuse(d.Header, "backup-target %s has its url too", other)
			}
			names[location] = d.Name
		}
		current, exists := p.targets[d.Name]
		if p.targets[d.Name] = current; d.absent() {
			if delete(p.targets, d.Name); exists {
				remove := func(ctx context.Context) ([]string, error) { return nil, backups.RemovePlace(ctx, d.Name) }
				p.add(d.Header, Change{Action: Remove, Reason: "its backups stay", run: remove})
			}
			continue
		}
		if !exists && !p.hasSecrets(d.Header, fields{secretKeyFile: d.KeyFile, secretCredentials: d.Credentials + d.Profile}) {
			continue
		}
		options, err := p.targetOptions(d, current)
		if err != nil {
			p.refuse(d.Header, "%s", api.AsError(err).Message)
			continue
		}
		p.planTarget(ctx, d, current, options, exists)
	}
	return err
}

// planTarget adds or updates a target. Only the agent can compare credentials, because it never returns them.
func (p *planner) planTarget(ctx context.Context, d *Target, current api.BackupTarget, options api.BackupTargetOptions, exists bool) {
	lock := *cmp.Or(options.LockSeconds, &current.LockSeconds)
	differences := specs.Differences(fields{"url": current.URL, "limit": specs.Size(current.LimitBytes), "lock": durationText(current.LockSeconds)},
		fields{"url": options.URL, "limit": specs.Size(options.LimitBytes), "lock": durationText(lock)})
	isSameServer := cmp.Or(options.Region, current.Region) == current.Region && cmp.Or(options.CA, current.CA) == current.CA
	if len(differences) == 0 && isSameServer && (!d.namesCredentials() || options.AccessKey == "") {
		return
	}

	backups := api.BackupClient{Client: p.agent}
	check := options
	check.DryRun = true
	checked, err := backups.AddPlace(ctx, check)
	if err != nil {
		p.refuse(d.Header, "%s", api.AsError(err).Message)
		return
	}
	if checked.NewCredentials {
		differences = append(differences, Difference{Field: "credentials", From: specs.HiddenValue, To: specs.HiddenValue})
	}
	if len(differences) == 0 {
		return
	}

	p.add(d.Header, Change{Action: createOrUpdate(exists), Differences: differences, run: func(ctx context.Context) ([]string, error) {
		target, err := backups.AddPlace(ctx, options)
		return target.Warnings, err
	}})
}

// durationText writes seconds as a document gives them. It is empty for 0.
func durationText(seconds float64) string {
	const day = 24 * time.Hour
	span := time.Duration(seconds * float64(time.Second))
	switch {
	case span == 0:
		return ""
	case span%day == 0:
		return fmt.Sprintf("%dd", span/day)
	}
	return span.String()
}

// namesCredentials reports whether a document manages its target's credentials. Those of the environment may be anyone's.
func (d *Target) namesCredentials() bool { return d.Credentials != "" || d.Profile != "" }

// withNamedCredentials adds the credentials that the document of an existing target names.
func (p *planner) withNamedCredentials(d *Target, options api.BackupTargetOptions) api.BackupTargetOptions {
	if !strings.HasPrefix(d.URL, "s3:") || !d.namesCredentials() {
		return options
	}

	named := options
	err := p.AddBucketSettings(*d, &named)
	if err != nil { // the secrets need not be on this machine
		p.warn(d.Header, "it keeps its credentials: %v", err)
		return options
	}
	return named
}

func (p *planner) targetOptions(d *Target, current api.BackupTarget) (api.BackupTargetOptions, error) {
	options := api.BackupTargetOptions{Name: d.Name, URL: backupconfig.KeepSpelling(current.URL, d.URL), LimitBytes: current.LimitBytes}
	if d.Limit != nil {
		if options.LimitBytes = int64(*d.Limit); *d.Limit != 0 && *d.Limit < 64*specs.MiB {
			return options, errors.New("limit: use 64M or more, or 0 for none")
		}
	}
	if d.Lock != "" {
		lock, err := parse.Duration(d.Lock)
		if err != nil {
			return options, fmt.Errorf("lock: %w", err)
		}
		if lock != backupconfig.LockPeriod(current.LockSeconds) {
			options.LockSeconds = new(lock.Seconds())
		}
	}
	if d.CA != "" && d.CAFile != "" {
		return options, errors.New("give either ca or ca_file")
	}
	keepsCredentials := current.URL != "" && !d.namesCredentials() && slices.Contains(d.NeedsSecrets, secretCredentials)
	if keepsCredentials {
		options.Region, options.CA = d.Region, d.CA
	}
	if current.URL != "" && options.URL == current.URL && options.LimitBytes == current.LimitBytes && options.LockSeconds == nil {
		return p.withNamedCredentials(d, options), nil
	}
	if strings.HasPrefix(d.URL, "s3:") && !keepsCredentials {
		if err := p.AddBucketSettings(*d, &options); err != nil {
			return options, err
		}
	}
	if current.URL != "" && options.URL != current.URL {
		return options, fmt.Errorf("it is at %s, and cannot move; give the new location another name", current.URL)
	}
	if err := backupconfig.CheckTarget(options); err != nil || current.URL != "" {
		return options, err
	}
	// A key that vmctl generated would be printed once, into the log of an unattended run.
	key, err := parse.ReadKeyFile(d.KeyFile)
	options.Key = string(key)
	if d.KeyFile == "" || errors.Is(err, parse.ErrEmptyFile) {
		err = errors.New("a new target needs a file with its encryption key")
	}
	if err != nil {
		return options, fmt.Errorf("key_file: %v; `openssl rand -hex 32 > FILE` creates one", err)
	}
	return options, nil
}

// appliedTo keeps the settings that the document omits. A shorter retention would delete backups.
func (d *scheduleDocument) appliedTo(plan api.BackupPlan) api.BackupPlan {
	typed := toFields(api.BackupPlan{Schedule: schedule.Tidy(d.Schedule), Keep: d.Keep, NoMemory: d.NoMemory})
	typed["no_memory"], typed["quiesce"] = d.NoMemory, d.Quiesce // YAML's "no" is a string until it is typed
	text, _ := json.Marshal(overlay(typedFields(d.fields, typed).(fields), fields{"vm": d.VM}))
	if plan.Quiesce != nil {
		plan.Quiesce = new(*plan.Quiesce) // the decoder would write to the caller's
	}
	_ = json.Unmarshal(text, &plan) // the strict decoder has checked the types
	return plan
}

// planInForce returns a guest's own plan, or else the one for all guests, which has retained its backups so far.
func planInForce(plans []api.BackupPlan, guest string) api.BackupPlan {
	var common api.BackupPlan
	for _, plan := range plans {
		switch plan.VM {
		case guest:
			return plan
		case "":
			common = plan
		}
	}
	return common
}

func (p *planner) planSchedules(_ context.Context, desired *Desired) error {
	for _, d := range desired.schedules {
		target, hasTarget := p.targets[d.Target]
		if d.absent() {
			p.removeSchedules(d, target.Plans)
			continue
		}
		_, hasGuest := p.guests[d.VM]
		current := api.BackupPlan{VM: d.VM}
		i := slices.IndexFunc(target.Plans, func(plan api.BackupPlan) bool { return plan.VM == d.VM })
		if i >= 0 {
			current = target.Plans[i]
		}
		wanted := d.appliedTo(planInForce(target.Plans, d.VM))
		run := func(ctx context.Context) ([]string, error) {
			_, err := api.BackupClient{Client: p.agent}.Plan(ctx, d.Target, wanted)
			return nil, err
		}
		switch err := backupconfig.CheckPlan(wanted); {
		case !hasTarget:
			p.refuse(d.Header, "no backup target is named %q", d.Target)
		case d.VM != "" && !hasGuest:
			p.refuse(d.Header, "no guest is named %q", d.VM)
		case wanted.Schedule == "":
			p.refuse(d.Header, "schedule is missing")
		case reflect.DeepEqual(wanted, current):
		case err != nil:
			p.refuse(d.Header, "%s", api.AsError(err).Message)
		default:
			if misreading := schedule.Misreading(wanted.Schedule); misreading != "" {
				p.Warnings = append(p.Warnings, "the schedule "+misreading)
			}
			p.add(d.Header, Change{Action: createOrUpdate(i >= 0), Differences: specs.Differences(current, wanted), run: run})
		}
	}
	return nil
}

// removeSchedules removes the schedule of the document's guest, and those of removed guests that had its name.
func (p *planner) removeSchedules(d *scheduleDocument, plans []api.BackupPlan) {
	for _, plan := range plans {
		if plan.VM == d.VM || d.VM != "" && plan.RemovedVM == d.VM {
			p.add(d.Header, Change{Action: Remove, run: func(ctx context.Context) ([]string, error) {
				_, err := api.BackupClient{Client: p.agent}.Plan(ctx, d.Target, api.BackupPlan{VM: plan.VM, Off: true})
				return nil, err
			}})
		}
	}
}

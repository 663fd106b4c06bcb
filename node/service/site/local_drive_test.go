package site_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/node/cli/clitest"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/unlock"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/disk"
	"vmctl/vm/specs"
)

const driveSize = 512 << 20

// newDrive returns a file system that keeps its content while it is mounted nowhere else.
func newDrive(s *agenttest.Site) (drive string) {
	drive = s.T.TempDir()
	s.Must(unix.Mount("drive", drive, "tmpfs", 0, "size=512m"))
	s.T.Cleanup(func() { _ = unix.Unmount(drive, unix.MNT_DETACH) })
	return drive
}

// mountForLocal puts the guests' directories of host a on a drive, and returns the mount point.
func mountForLocal(s *agenttest.Site, drive string) (point string) {
	point = vm.GuestsDir(s.A.StateDir)
	s.Must(os.MkdirAll(point, 0o700))
	s.Must(unix.Mount(drive, point, "", unix.MS_BIND, ""))
	s.T.Cleanup(func() { _ = unix.Unmount(point, unix.MNT_DETACH) })
	return point
}

func unmount(s *agenttest.Site, point string) {
	s.T.Helper()
	time.Sleep(time.Millisecond) // a system call in progress makes a mount busy too
	err := unix.Unmount(point, 0)
	if err != nil {
		s.T.Fatalf("unmount: %v; the open files are %q", err, openFilesBelow(point))
	}
}

// TestReplaceTheDriveOfLocal takes the steps of the manual's page.
func TestReplaceTheDriveOfLocal(t *testing.T) {
	needtest.Root(t)
	for _, variant := range []string{"new drive", "restarted agent", "same drive", "disks in another pool", "three hosts"} {
		t.Run(variant, func(t *testing.T) {
			hosts := 2
			if variant == "three hosts" {
				hosts = 3
			}

			agenttest.WithSite(t, hosts, func(t *testing.T, s *agenttest.Site) {
				drive := newDrive(s)
				point := mountForLocal(s, drive)
				if variant == "disks in another pool" {
					addDrives(s)
				}
				id := createWithData(s, specs.ProtectRestart)
				running := s.A.MustRun(agenttest.Spec("pos", specs.ProtectResume))
				settle()
				wantOutput(t, clitest.Run(s.A, "vmctl pool detach local"), "First run `vmctl node maintenance on`")

				clitest.MustRun(s.A, "vmctl node maintenance on")
				settle()
				clitest.MustRun(s.A, "vmctl pool detach local")
				unmount(s, point)
				if variant == "restarted agent" {
					s.A.Restart()
				}
				time.Sleep(time.Minute)

				attach := "vmctl pool add local dir:" + s.A.StateDir
				wantOutput(t, clitest.Run(s.A, attach+" --replace"), "nothing is mounted at "+point)
				wantOutput(t, clitest.Run(s.A, "vmctl status"), "pool local is unavailable")
				if left, _ := os.ReadDir(point); len(left) > 0 {
					t.Errorf("the bare mount point has %v", left)
				}

				if variant != "same drive" {
					drive = newDrive(s)
					attach += " --replace"
				}
				mountForLocal(s, drive)
				clitest.MustRun(s.A, attach)
				clitest.MustRun(s.A, "vmctl node maintenance off --failback")
				time.Sleep(time.Minute)

				wantCopy(s.A, id, true)
				wantProtected(s)
				if !s.A.Guests.Get(running).IsRunning() {
					t.Error("the guest has not returned")
				}
			})
		})
	}
}

func TestReplicaOnTheNewDriveOfLocalIsComplete(t *testing.T) {
	needtest.Root(t)
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		point := mountForLocal(s, newDrive(s))
		addDrives(s)
		spec := agenttest.Spec("db", specs.ProtectRestart)
		spec.Disks = []specs.Disk{{Name: "root", Size: specs.MiB, Format: specs.FormatRaw}}
		spec.Kernel = filepath.Join(t.TempDir(), "kernel")
		s.Must(os.WriteFile(spec.Kernel, guestData, 0o600))
		layout := s.A.Layout(s.B.MustCreate(spec))
		time.Sleep(time.Minute)

		clitest.MustRun(s.A, "vmctl pool detach local")
		unmount(s, point)
		wantOutput(t, clitest.Run(s.A, "vmctl --node a vm create web --memory 64M --disk 1M,pool=fast --protection none"), "detached")
		mountForLocal(s, newDrive(s))
		clitest.MustRun(s.A, "vmctl pool add local dir:"+point+" --replace")
		time.Sleep(time.Minute)

		wantProtected(s)
		_, err := records.ReadGuestMetadataFile(layout.State)
		if err != nil || disk.IsMissing(layout.KernelPath()) {
			t.Errorf("the new drive lacks the kernel or the label: %v", err)
		}
	})
}

func TestLocalOnADriveOfItsOwn(t *testing.T) {
	needtest.Root(t)
	agenttest.WithSite(t, 2, func(t *testing.T, s *agenttest.Site) {
		point := mountForLocal(s, newDrive(s))
		createWithData(s, specs.ProtectNone)
		if local, _ := s.A.Pools.Statuses().Find(specs.LocalPool); local.Total != driveSize {
			t.Errorf("the pool has %d bytes", local.Total)
		}
		if free := s.B.Peers.Info("a").FreeDiskBytes; free > driveSize {
			t.Errorf("the host offers %d bytes", free)
		}
		wantOutput(t, clitest.Run(s.A, "vmctl vm disk rm db root"), filepath.Join(point, "removed", "db-root.raw"))

		s.Must(unix.Unmount(point, unix.MNT_DETACH))
		if unlock.GuestsMountOf(s.A.StateDir).Obstacle() == "" {
			t.Error("the next start would not wait for the drive")
		}
	})
}

func TestDisksLeaveTheDriveOfTheDatabase(t *testing.T) {
	needtest.Programs(t, "qemu-img")
	withSites(t, func(t *testing.T, s *agenttest.Site) {
		s.A.InstallQEMUImg()
		stopped := createWithData(s, specs.ProtectRestart)
		for _, host := range s.Agents {
			spec := agenttest.Spec("on-"+host.Node, specs.ProtectResume)
			spec.Disks = []specs.Disk{{Name: "root", Size: specs.MiB, Format: specs.FormatRaw}}
			host.MustCreate(spec)
		}
		time.Sleep(time.Minute)

		refusal := clitest.Run(s.A, "vmctl pool detach local").Output()
		advice := regexp.MustCompile("`(vmctl pool [^`]*)`").FindAllStringSubmatch(refusal, -1)
		for _, command := range advice {
			clitest.MustRun(s.A, strings.ReplaceAll(command[1], "PATH", t.TempDir()))
		}
		time.Sleep(time.Minute)

		if left, _ := filepath.Glob(filepath.Join(s.A.StateDir, "guests", "*", "disks", "*")); len(left) > 0 {
			t.Fatalf("%q are left after this advice: %s", left, refusal)
		}
		wantCopy(s.A, stopped, true)
		wantProtected(s)

		wantOutput(t, clitest.Run(s.A, "vmctl pool drain local new"), "no disk or replica",
			"TPM state stay in "+vm.GuestsDir(s.A.StateDir), "before you remove")
		wantOutput(t, clitest.Run(s.A, "vmctl pool drain locl new"), `no pool "locl"`)

		if len(s.Agents) == 2 {
			s.Inject(agenttest.PowerCut, "b")
			settle()
			wantOutput(t, clitest.Run(s.A, "vmctl pool drain new local"), "not everything has moved", "on-b")
		}
	})
}

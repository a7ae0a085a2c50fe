// Command slowsync runs a program on a disk that can be made slow while it runs.
//
//	slowsync FILE PROGRAM ARGUMENTS...
//
// Each fsync and fdatasync of the program waits until it has taken the milliseconds that FILE holds at
// that moment. The program keeps this process's ID. A seccomp filter intercepts the calls, so the
// program may be linked statically, and its other calls run at full speed. It needs Linux 5.19.
//
// With SLOWSYNC_READS=1, each pread64 waits too. Reads of a mapped file cannot be intercepted.
package main

import (
	"log"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// The kernel's struct seccomp_notif and struct seccomp_notif_resp.
type notification struct {
	id uint64
	_  [72]byte
}

type response struct {
	id    uint64
	_     [12]byte
	flags uint32
}

// The supervisor's end of the socket over which it gets the filter's listener.
const socketDescriptor = 3

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	if len(os.Args) == 2 {
		supervise(os.Args[1])
		return
	}

	// The supervisor starts first, or it would inherit the filter.
	sockets := must(unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0))
	supervisor := exec.Command(os.Args[0], os.Args[1])
	supervisor.ExtraFiles = []*os.File{os.NewFile(uintptr(sockets[1]), "socket")}
	supervisor.Stderr = os.Stderr
	must(0, supervisor.Start())

	runtime.LockOSThread()
	must(0, unix.Sendmsg(sockets[0], []byte{0}, unix.UnixRights(filterSyncs()), nil, 0))
	log.Fatal(syscall.Exec(os.Args[2], os.Args[2:], os.Environ()))
}

// filterSyncs makes this thread's syncs wait for an answer on the descriptor that it returns.
func filterSyncs() int {
	calls := []uint32{unix.SYS_FSYNC, unix.SYS_FDATASYNC}
	if os.Getenv("SLOWSYNC_READS") == "1" {
		calls = append(calls, unix.SYS_PREAD64)
	}

	steps := []unix.SockFilter{{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}}
	for _, call := range calls {
		steps = append(steps,
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: call, Jf: 1},
			unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF})
	}
	steps = append(steps, unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW})
	program := unix.SockFprog{Len: uint16(len(steps)), Filter: &steps[0]}

	// As with a real disk, only a fatal signal ends the wait.
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
	must(0, unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		log.Fatal("cannot install the filter: ", errno)
	}
	return int(listener)
}

// supervise delays the syncs until the program has ended.
func supervise(file string) {
	control := make([]byte, unix.CmsgSpace(4))
	_, _, _, _, err := unix.Recvmsg(socketDescriptor, make([]byte, 1), control, 0)
	messages := must(unix.ParseSocketControlMessage(must(control, err)))
	listener := must(unix.ParseUnixRights(&messages[0]))[0]

	for {
		events := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
		if _, err := unix.Poll(events, -1); err != nil {
			continue
		}
		if events[0].Revents&unix.POLLHUP != 0 {
			return
		}

		var call notification
		if ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)) {
			go resume(listener, call.id, file)
		}
	}
}

func resume(listener int, id uint64, file string) {
	for began := time.Now(); ; {
		text, _ := os.ReadFile(file)
		milliseconds, _ := strconv.Atoi(string(text))
		left := time.Duration(milliseconds)*time.Millisecond - time.Since(began)
		if left <= 0 {
			break
		}
		time.Sleep(min(left, 20*time.Millisecond))
	}

	answer := response{id: id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
	ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&answer))
}

// ioctl reports whether the call has succeeded. It fails if the waiting thread was killed.
func ioctl(descriptor int, request uintptr, argument unsafe.Pointer) bool {
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(descriptor), request, uintptr(argument))
	return errno == 0
}

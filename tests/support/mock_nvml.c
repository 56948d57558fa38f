/* A mock of the NVIDIA driver's libnvidia-ml.so.1, for the real Python bindings to load.
 *
 * GPU 0 is busy, GPU 1 is idle and GPU 2 is partitioned. The file $MOCK_NVML_FAULT may hold an NVML error code:
 * 15 (GPU_IS_LOST) is returned for GPU 1, and any other by the initialisation.
 */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

enum { SUCCESS = 0, UNINITIALIZED = 1, INVALID_ARGUMENT = 2, NOT_SUPPORTED = 3, GPU_IS_LOST = 15, NUM_GPUS = 3 };
static int num_users;

static int read_fault(void) {
    int code = SUCCESS;
    FILE *file = fopen(getenv("MOCK_NVML_FAULT"), "r");
    if (file) {
        if (fscanf(file, "%d", &code) != 1) code = SUCCESS;
        fclose(file);
    }
    return code;
}

static int check(uintptr_t handle) {
    if (!num_users) return UNINITIALIZED;
    return handle == 2 && read_fault() == GPU_IS_LOST ? GPU_IS_LOST : SUCCESS;
}

int nvmlInitWithFlags(unsigned flags) {
    int code = read_fault();
    if (code != SUCCESS && code != GPU_IS_LOST) return code;
    num_users++;
    return SUCCESS;
}

int nvmlShutdown(void) { return num_users ? (num_users--, SUCCESS) : UNINITIALIZED; }

int nvmlDeviceGetCount_v2(unsigned *count) {
    *count = NUM_GPUS;
    return check(0);
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, uintptr_t *handle) {
    *handle = index + 1;
    return index < NUM_GPUS ? check(0) : INVALID_ARGUMENT;
}

/* The percentages of time with a running kernel and with memory traffic. */
int nvmlDeviceGetUtilizationRates(uintptr_t handle, unsigned rates[2]) {
    rates[0] = handle == 1 ? 87 : 0;
    rates[1] = handle == 1 ? 40 : 0;
    return handle == 3 ? NOT_SUPPORTED : check(handle);
}

/* The total, free and used bytes. */
int nvmlDeviceGetMemoryInfo(uintptr_t handle, unsigned long long memory[3]) {
    memory[0] = 80ULL << 30;
    memory[2] = (handle == 1 ? 60ULL : 1ULL) << 30;
    memory[1] = memory[0] - memory[2];
    return check(handle);
}

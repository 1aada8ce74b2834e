// Compiles the CUDA kernels as C++, for tests on machines without a GPU. Defines the CUDA built-ins that the kernels use, and one
// function per kernel that runs its grid sequentially. This file is not part of the tenfour binary.

#define TENFOUR_ON_HOST
#define __global__
#define __device__
#define __forceinline__ inline
#define __grid_constant__
#define __launch_bounds__(threads)

struct uint4 { unsigned int x, y, z, w; };
struct Index { unsigned int x, y, z; };
static thread_local Index blockIdx, threadIdx;

static inline uint4 __ldcs(const uint4 *source) { return *source; }
static inline void __stcs(uint4 *destination, uint4 vector) { *destination = vector; }

#include "code.cu"
#include "digest.cu"

template <typename Kernel> static void run_grid(unsigned int blocks, unsigned int stripes, Kernel kernel) {
    for (blockIdx.y = 0; blockIdx.y < stripes; blockIdx.y++)
        for (blockIdx.x = 0; blockIdx.x < blocks; blockIdx.x++)
            for (threadIdx.x = 0; threadIdx.x < THREADS; threadIdx.x++) kernel();
}

#define ON_HOST(name, Plan)                                                                                            \
    extern "C" void name##_on_host(unsigned int blocks, unsigned int stripes, const Batch *batch, const Plan *plan) {  \
        run_grid(blocks, stripes, [=] { name(*batch, *plan); });                                                       \
    }

struct NoPlan {};
static inline void encode(const Batch &batch, const NoPlan &) { encode(batch); }

ON_HOST(encode, NoPlan)
ON_HOST(product1, Product<1>)
ON_HOST(product2, Product<2>)
ON_HOST(syndrome3, Syndrome<3>)
ON_HOST(syndrome4, Syndrome<4>)

static_assert(DIGEST_THREADS == THREADS, "run_grid assumes one block size for all kernels");

extern "C" void chunks_on_host(unsigned int blocks, const Level *level) {
    run_grid(blocks, 1, [=] { chunks(*level); });
}
extern "C" void parents_on_host(unsigned int blocks, const Level *level) {
    run_grid(blocks, 1, [=] { parents(*level); });
}
